"""The variables and objects of the user's script, besides those that the job keeps.

`changes` compares them between workers, `undo` puts them back after code that must leave no trace, and `openings` and
`main_values` give the successor of the main worker what only that had.
"""
