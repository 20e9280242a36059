"""A simulator of jobs of any size in virtual time, with failures, under the policies of several systems.

Pure functions; the membership and the planner are those of the product.
"""
