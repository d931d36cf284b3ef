"""The broker's subcommands of ``streambus``, registered under ``streambus.commands``.

These modules import nothing heavy at the top: ``streambus --help`` loads them.
"""
