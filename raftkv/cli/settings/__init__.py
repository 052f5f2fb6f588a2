"""Turns options, variables and the configuration file into the settings of a command.

config_file   option defaults from the configuration file, which `client/settings.py` reads
credentials   the options for users and keys, and the password prompt
tls_files     the TLS options
written_path  checks the options and arguments that name a path to be written
"""
