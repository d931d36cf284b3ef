"""The console: pages to look into a cluster with, made by the broker itself.

Start here: `app` has the addresses, and a module for each page gathers what it shows. A search goes
from text (`query`) by way of a test (`matching`) to records (`finding`), which `reading` fetches.
`showing` turns their bytes into markup.
"""
