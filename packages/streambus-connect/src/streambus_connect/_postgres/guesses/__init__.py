"""The deprecated setting ``guess_copies``: withholds data that looks like a copy of excluded data.

The source calls only `interface.Guesses`. Do not extend these rules: they miss real copies, and
withhold ordinary data.
"""
