"""Files of key-value pairs, as Import reads and Export writes them.

    records        `Record`, what a file is read into, and `Unreadable`, why it can't be
    dialects       one pair a line, as RaftKV writes it: `tsv`, `text`, and the output of Scan
    json_pairs     JSON: one object a line, an array of objects, or one object
    tables         CSV, and what else spreadsheets save: separators, quotes, headers, columns
    recognition    which of these a file is
    compression    gzip and zstd
    encodings      any text as UTF-8
    pair_file      reads a file through all of these

Only `pair_file` does I/O. The others are fed with a file's bytes as they arrive, and nothing here knows of servers.
"""
