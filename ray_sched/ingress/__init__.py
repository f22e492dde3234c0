"""The parts of the Ingress actor: its loop, its ports, its journal and its threads.

The decisions are in `core`. `call_reports` builds the reports for `status` and `why`.
"""
