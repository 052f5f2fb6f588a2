# Completion of raftkv, raftkv-kv and raftkv-ctl, made by `raftkv completion fish`.

# The command that the words so far name, and how many words stand after it.
function __raftkv_at
    set -l typed (commandline -opc)
    set -l at (string replace -r '.*/' '' -- $typed[1])
    set -l takes
    set -l number 0
    for word in $typed[2..-1]
        set -l next "$at "(string lower -- $word)
        if set -q takes[1]
            set takes
        else if string match -q -- '-?*' $word
            if contains -- $word $__raftkv_takes; or contains -- "$at $word" $__raftkv_takes
                set takes $word
            end
        else if contains -- $next $__raftkv_paths
            set at (string replace -r '^raftkv (kv|ctl)$' 'raftkv-$1' -- $next)
        else
            set number (math $number + 1)
        end
    end
    echo $at
    echo $number
end

# Whether they name this command, with so many words after it if that is asked.
function __raftkv_is
    set -l found (__raftkv_at)
    test "$found[1]" = "$argv[1]"; and begin
        not set -q argv[2]; or test "$found[2]" = "$argv[2]"
    end
end

# The files for the current argument. Each ends with a NUL.
function __raftkv_files
    set -l typed (commandline -ct | string replace -r -- '^--[^=]*=' '')
    if string match -qr -- '^(?<expanded>(~|\$)\w*/.*)' "$typed"
        printf '%s\0' (complete -C "__raftkv_none $expanded")
        return
    end
    set -l token (string unescape -- $typed | string collect)
    string match -qr -- "(?s)^(?<folder>.*/|)(?<dot>\.?)" "$token"; or return
    for path in "$folder$dot"*
        test -d $path; and set path $path/
        string match -qr -- '^[-~]' $path; and set path $PWD/$path # fish hides what begins with a dot
        printf '%s\0' "$path"
    end
end

complete -c raftkv -c raftkv-kv -c raftkv-ctl -f
# DATA
