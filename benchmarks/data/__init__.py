"""Large values, on one machine and between several."""
