"""Replacements for functions of the standard library, which every folder may use."""
