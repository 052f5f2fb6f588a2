# Completion of raftkv, raftkv-kv and raftkv-ctl, made by `raftkv completion bash`. Needs bash 4 or newer.

# What may follow the words that name a command: sets commands, options, words and values.
_raftkv_row() {
    commands= options= words=() values=()
    case $1 in
# DATA
    esac
}

# Splits a line into arguments without their quotes: sets typed, and quote if one is open.
# COMP_WORDS has the quotes, and is also split at : = @.
_raftkv_split() {
    local word= begun= char i
    typed=() quote=
    for ((i = 0; i < ${#1}; i++)); do
        char=${1:i:1}
        if [[ $char == \\ && (! $quote || $quote${1:i+1:1} == \"[\\\"\$\`]) ]]; then
            word+=${1:i+1:1} i=$((i + 1))
        elif [[ $char == "$quote" ]]; then
            quote=
        elif [[ ! $quote && $char == [\"\'] ]]; then
            quote=$char
        elif [[ ! $quote && $char == [[:space:]] ]]; then
            [[ $begun ]] && typed+=("$word")
            word= begun=
            continue
        else
            word+=$char
        fi
        begun=1
    done
    typed+=("$word")
}

# Adds the files that begin with $1 to found, or only the directories if $2 is DIR.
_raftkv_files() {
    local path
    for path in "$1"*; do
        [[ -d $path ]] && path+=/
        [[ $path == */ || $2 != DIR && (-e $path || -L $path) ]] || continue
        [[ $path == [-~]* ]] && path=./$path
        found+=("$path")
    done
    [[ ${#found[@]} == 1 && $found == */ ]] && compopt -o nospace
}

_raftkv() {
    local at=${COMP_WORDS[0]##*/} line=${COMP_LINE:0:COMP_POINT} takes= kind= before= number=0 cur kept word
    local commands options words typed quote found=()
    local -A values
    _raftkv_split "${line%"$2"}"
    kept=${typed[${#typed[@]} - 1]} # readline replaces only the rest of the argument
    _raftkv_split "$line"
    cur=${typed[${#typed[@]} - 1]}
    _raftkv_row "$at"
    for word in "${typed[@]:1:${#typed[@]}-2}"; do
        if [[ $takes ]]; then
            takes=
        elif [[ $word == -?* ]]; then
            [[ ${values[$word]+set} ]] && takes=$word
        elif [[ $word && " $commands " == *" ${word,,} "* ]]; then
            at="$at ${word,,}"
            [[ $at == 'raftkv kv' || $at == 'raftkv ctl' ]] && at=${at/ /-}
            _raftkv_row "$at"
        else
            ((number++))
        fi
    done
    [[ ! $takes && $cur == --*=* ]] && takes=${cur%%=*} before=${cur%%=*}= cur=${cur#*=}
    if [[ $takes ]]; then
        kind=${values[$takes]}
    elif [[ $cur == -* ]]; then
        kind=$options
        [[ ${words[number]} == FILE && ! $(compgen -W "$kind" -- "$cur") ]] && kind=FILE
    elif [[ $commands ]]; then
        kind=$commands cur=${cur,,}
    else
        kind=${words[number]}
    fi
    case $kind in
    FILE | DIR)
        [[ $before && $cur == '~/'* ]] && cur=$HOME${cur:1}
        _raftkv_files "$cur" "$kind"
        if [[ $cur == '~'* || $cur == *\$* ]]; then # readline expands these if nothing was found
            [[ $kind == DIR ]] && compopt -o dirnames || compopt -o default
        fi
        ;;
    *) mapfile -t found < <(compgen -W "$kind" -- "$cur") ;;
    esac
    COMPREPLY=()
    for word in "${found[@]}"; do
        word=$before$word
        word=${word#"$kept"}
        # readline quotes $ and ` only in the name of an existing file, which a part of an argument is not.
        if [[ $word && ! $quote && $kept != "$before" ]]; then
            printf -v word %q "$word"
        elif [[ $kind == FILE || $kind == DIR ]]; then
            compopt -o filenames
        fi
        COMPREPLY+=("$word")
    done
}

complete -F _raftkv raftkv raftkv-kv raftkv-ctl
