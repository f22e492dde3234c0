"""The web page and the HTTP API of a group.

The Web actor owns no state. It shows what the other actors know, and converts HTTP requests to calls of a
client. `access` decides who may use it. `static` is built from `web/` in the project's root.
"""
