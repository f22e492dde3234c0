"""Django's migrations for the table of the outbox."""
