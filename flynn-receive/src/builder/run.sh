#!/bin/sh
# Becomes one process of this app: `run 'command line'`, or `run program argument...`.
# What buildpacks leave in .profile.d is written for bash.
if [ -z "${BASH_VERSION-}" ] && command -v bash >/dev/null 2>&1; then
    exec bash "$0" "$@"
fi
app=$(cd "$(dirname "$0")/.." && pwd) || exit 1
cd "$app" || exit 1
HOME=$app
export HOME
# Standard input and output may be the command's data.
for profile in .profile.d/*.sh .profile; do
    # shellcheck disable=SC1090
    [ -r "$profile" ] && . "./$profile"
done </dev/null >&2
# Without a command, `env` would print all variables, also the secret ones.
flynn_env() {
    for flynn_word in "$@"; do
        case $flynn_word in *=*) ;; *) exec env "$@" ;; esac
    done
    echo "No command follows the variables. Add one: NAME=VALUE COMMAND" >&2
    exit 127
}
if [ "$#" -ne 1 ]; then
    case ${1-} in *=*) flynn_env "$@" ;; esac
    exec "$@"
fi
flynn_last=${1%"${1##*[![:space:]\;]}"} && flynn_last=${flynn_last##*;} && flynn_last=${flynn_last##*&&}
case ${flynn_last#"${flynn_last%%[![:space:]]*}"} in
# The shell stays in front of a last command that is compound, or has `|`, `||` or a redirection. It must outlive the program: a
# container ends with it.
*[\|\<\>]* | 'fi' | 'esac' | 'done' | '}') exec "${BASH:-/bin/sh}" -c "trap 'wait; exit 143' TERM; $1" ;;
esac
case $1 in
# The same for programs in the background.
*[!\&\<\>]\&[!\&\>]*) exec "${BASH:-/bin/sh}" -c "trap 'wait; exit 143' TERM; $1" ;;
# A line of several commands needs a shell; of a single one the shell becomes the program, so that signals reach it.
*[\;\&\|\<\>\(\)\`]* | *'
'*) exec "${BASH:-/bin/sh}" -c "$1" ;;
esac
# Leave the shell those assignments whose end is plain to see: for `env`, it would split the value of `A=$B` into words.
flynn_set='' flynn_rest=$1
while flynn_word=${flynn_rest%%[[:space:]]*} && [ "$flynn_word" != "${flynn_rest%"${flynn_rest##*[![:space:]]}"}" ]; do
    case $flynn_word in
    *[\'\"\\]* | *\$\{*[!\}]) break ;;
    *=*) case ${flynn_word%%=*} in '' | [0-9]* | *[!A-Za-z0-9_]*) break ;; esac ;;
    *) break ;;
    esac
    flynn_set="$flynn_set $flynn_word" flynn_rest=${flynn_rest#"$flynn_word"}
    flynn_rest=${flynn_rest#"${flynn_rest%%[![:space:]]*}"}
done
case $flynn_word in
exec) eval "$flynn_set $flynn_rest" ;;
*=*) eval "$flynn_set flynn_env $flynn_rest" ;;
*) eval "$flynn_set exec $flynn_rest" ;;
esac
