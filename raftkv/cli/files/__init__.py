"""Files of key-value pairs, as Import reads and Export writes them.

    records        `Record`, what a file is read into, and `Unreadable`, why it can't be
    remarks        reports the records that are skipped
    dialects       one pair a line, as RaftKV writes it: `tsv`, `text`, and the output of Scan
    json_pairs     JSON: one object a line, an array of objects, or one object
    stores         the entries that etcd and Consul export
    tables         CSV, and what else spreadsheets save: separators, quotes, headers, columns
    recognition    which of these a file is
    escapes        whether the backslashes in a tab-separated file are escapes
    compression    gzip and zstd
    encodings      any text as UTF-8
    content        the decompressed and decoded text of a file or pipe
    pair_file      reads a file through all of these

Every input record is stored, or reported as skipped with its line number, or the file is refused.
Only `content` and `pair_file` do I/O, and nothing here knows of servers.
"""
