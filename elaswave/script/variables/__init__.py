"""The variables and objects of the user's script, besides those that the job keeps.

`changes` compares them between workers, `undo` puts them back after code that must leave no trace, and `main_values`
gives the next main worker what only the failed one had. It builds on `capture`. `library_objects` decides which objects
of libraries count among the variables. `losses` refuses what none of them can keep, and `names` decides
which classes and functions a peer or a stored file may name.
"""
