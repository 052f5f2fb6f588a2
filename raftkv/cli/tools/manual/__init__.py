"""`raftkv manual`: the module pages finds and searches the text, and command prints or renders it."""
