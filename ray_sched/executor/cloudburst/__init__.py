"""The parts of an executor that serve only the functions and the protocol of Cloudburst."""
