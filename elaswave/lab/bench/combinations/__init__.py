"""The drawn jobs of `elaswave bench consistency`: random features together, through real signals, a stop and a resume.

`features` lists what can be drawn, and `draw` makes a job of a seed. `running` starts it as a user would and sends the
signals, and `findings` compares what it has left with a healthy run.
"""
