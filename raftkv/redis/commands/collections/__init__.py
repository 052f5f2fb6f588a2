"""Commands on collections. Most are a function from their arguments to a `Plan`; `Spec` explains the other forms.

hashes, sets, lists, sorted_sets, streams
              the commands of one type each
pops          BLPOP, BZPOPMIN and their siblings
arguments     parses what several commands have in common
"""
