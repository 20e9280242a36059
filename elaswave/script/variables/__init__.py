"""The variables and objects of the user's script, besides those that the job keeps.

`changes` compares them between workers, `undo` puts them back after code that must leave no trace, and `main_values`
gives the next main worker what only the failed one had. `own_values` keeps a rank's variables for its replacement; both
build on `capture`. `library_objects` decides which objects of libraries count among the variables. `losses` refuses
what none of them can keep.
"""
