"""The parts of the Scheduler actor: functions, DAGs and apps, and the methods of its handle.

They handle requests that take time, such as a registration. The decisions are in `core/catalog`.
"""
