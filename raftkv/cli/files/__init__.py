"""File formats for key-value pairs, which Import reads and Export writes.

    records           `Record`, a parsed key-value pair, and `Unreadable`, a parse error
    remarks           reports skipped records
    dialects          RaftKV's line formats: `tsv`, `text`, and the output of Scan
    json_pairs        JSON Lines, an array of objects, or a single object
    json_collections  the JSON lines of hashes, lists, sets, sorted sets and streams
    framing           the header and the end record of the default export
    stores            etcd and Consul exports
    tables            CSV and other delimited formats: separators, quotes, headers, columns
    env               `.env` files
    nested            TOML and YAML, whose nested names are joined into keys
    documents         reads these three formats whole
    recognition       chooses the format, by the options, the file's name or its content
    compression       gzip and zstd
    encodings         transcoding to UTF-8
    content           the decompressed and decoded text of a file or pipe
    pair_file         the file reader that combines these modules
    directories       reads and writes a directory with one file per key

Every input record is either stored or reported as skipped with its line number; otherwise the file is rejected.
Only `content`, `pair_file` and `directories` do I/O, and no module here contacts a server.
"""
