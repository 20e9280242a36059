"""Puts the elastic classes of the adapters into scripts that don't import them.

`frameworks` does so as soon as a framework is imported. `first_use` waits until a script that names elaswave uses a
framework's own class. `launch/unedited/` has what unedited scripts need without a framework.
"""
