# shellcheck shell=sh
# What our buildpacks share. Each reads it with `. "${0%/*}/../../shared.sh"`.

say() { echo "-----> $*"; }
fail() {
    [ $? != 137 ] ||
        echo " !     What was killed used more memory than builds may: \`flynn limit set slugbuilder memory=2G\` lets them use more"
    echo " !     $*"
    exit 1
}
has() { command -v "$1" >/dev/null 2>&1; }

# Exports the app's variables, which are files in a directory. Left out is what would break the build itself.
read_env() {
    for file in "$1"/*; do
        case ${file##*/} in
        '*' | [0-9]* | PATH | HOME | IFS | PPID | UID | EUID | GIT_DIR | LD_* | TMPDIR) ;;
        *) export "${file##*/}=$(cat "$file")" ;;
        esac
    done
}

# Takes the options that begin like the pattern $2 out of the variable $1.
without_options() {
    options=''
    eval "options=\${$1-}"
    [ -z "$options" ] || export "$1=$(printf %s "$options" | sed -E "s/(^| )($2)[^ ]*//g")"
}

# The programs on the PATH that are named so, the newest first.
named() {
    echo "$PATH" | tr : '\n' | while read -r dir; do
        for program in "$dir"/$1; do [ ! -x "$program" ] || echo "$program"; done
    done | sort -rV
}

# Is a version in a range, as npm, composer, RubyGems or pip write it? Of a full version the last number does not count.
fits() {
    awk -v version="$1" -v range="$2" '
    function number(text,    part) { split(text, part, "."); return part[1] * 1000000 + part[2] * 1000 + part[3] }
    function holds(want,    op, low, next_one, part, count) {
        match(want, /^[<>=~^!]*/); op = substr(want, 1, RLENGTH); want = substr(want, RLENGTH + 1)
        sub(/^[^0-9]*/, "", want); sub(/[^0-9.].*/, "", want); sub(/[.]+$/, "", want)
        if (want == "" || op == "!=") return 1
        count = split(want, part, "."); low = number(want)
        next_one = count == 1 ? low + 1000000 : number(part[1] "." part[2] + 1)
        if (op == ">=") return have >= low
        if (op == ">") return have >= (count > 2 ? low + 1 : next_one)
        if (op == "<") return have < low
        if (op == "<=") return have < (count > 2 ? low + 1 : next_one)
        if (op == "^" || (op ~ /~/ && count == 2)) return have >= low && have < (part[1] + 1) * 1000000
        if (op ~ /~/) return have >= low && have < next_one
        return have >= number(part[1] "." part[2]) && have < next_one
    }
    BEGIN {
        have = number(version); gsub(/[<>=~^!]+ +/, "&\001", range); gsub(/ +\001/, "", range)
        if (match(range, / - /)) range = ">=" substr(range, 1, RSTART - 1) " <=" substr(range, RSTART + 3)
        ways = split(range, way, /[|]+/)
        for (i = 1; i <= ways; i++) {
            all = 1; parts = split(way[i], one, /[ ,]+/)
            for (j = 1; j <= parts; j++) if (one[j] != "" && !holds(one[j])) all = 0
            if (all) exit 0
        }
        exit 1
    }'
}

# pick NAME PACKAGES RANGE FILE PROGRAM...: sets `program` to the first one in the range that the file asks for.
pick() {
    language=$1 packages=$2 range=$3 asked_in=$4 there='' broken=''
    shift 4
    for program; do
        has "$program" || continue
        case $program in *go) ask=version ;; *) ask=--version ;; esac
        # Go 1.21 and later download the version that go.mod names. If that fails, they use their own.
        # Standard error may have other numbers, as in Java's "Picked up JAVA_TOOL_OPTIONS: -Xmx512m".
        said=$("$program" $ask 2>/dev/null) || { export GOTOOLCHAIN=local && said=$("$program" $ask 2>/dev/null); } ||
            { broken="$program does not start: $("$program" $ask 2>&1 || true)"; continue; }
        version=$(echo "$said" | sed -n 's/^[^0-9]*\([0-9][0-9.]*\).*/\1/p' | head -n 1)
        if [ -z "$range" ] || fits "$version" "$range"; then
            say "Using $language $version"
            return
        fi
        case " $there " in *" $version "*) ;; *) there="$there $version" ;; esac
    done
    [ -z "$there" ] || fail "$asked_in asks for $language $range, and this host has$there: ask for that, or have another installed on the hosts"
    [ -z "$broken" ] || fail "$broken"
    fail "this host has no $language: install it (apt-get install $packages) and push again"
}

# What a process of the app reads first.
profile() {
    mkdir -p .profile.d
    cat >".profile.d/$1.sh"
}

# Prints the release of an app whose process `web` is $1, for the reason $2.
release_web() {
    printf 'default_process_types:\n  web: "%s" # %s\n' "$(echo "$1" | sed 's/[\\"]/\\&/g')" "$2"
}

# A front end beside the app is built only if the app says so.
mention_front_end() {
    if [ -f package.json ] && [ ! -f .buildpacks ] && grep -q '"build"[[:space:]]*:' package.json; then
        echo "       package.json has a build script, which is not run: commit a file .buildpacks with the lines \`node\` and \`$1\` to run it first"
    fi
}

# Warns if the settings in the file $1 still name the generator's database file $2.
mention_sqlite() {
    if [ -z "${DATABASE_URL-}" ] && grep -qs "^[^#]*$2" "$1"; then
        echo " !     $1 names an SQLite file, which each new job loses unless it is on a volume: type \`flynn resource add postgres\` and use its DATABASE_URL"
    fi
}

# Prints the first .htaccess in or among the arguments with which Apache would refuse some visitors.
denying_htaccess() {
    denials='Require[[:space:]]+(all[[:space:]]+denied|[^a[:space:]])|Deny[[:space:]]|Redirect(Match)?[[:space:]]+(4|gone)'
    denials="$denials"'|RewriteRule.*[[,](F|forbidden|G|gone|R=4[0-9]+)[],]|RewriteCond[[:space:]]+"?%[{]REMOTE_(ADDR|HOST)'
    {
        # A byte order mark may come first.
        LC_ALL=C grep -RliEs --include=.htaccess "^[^#[:alnum:]]*($denials)" "$@" || true
        # With this order, all are denied who are not allowed in the same block.
        find -L "$@" -name .htaccess -type f -exec awk '
            { sub(/\r$/, ""); $0 = tolower($0) }
            $1 ~ /^<[a-z]/ { outer[NR] = block; block = NR }
            $1 ~ /^<\// { block = outer[block] }
            $1 == "order" && $2 ~ /^(allow|mutual)/ { denies[block] = 1 }
            $1 == "allow" && $2 == "from" && $3 == "all" { allows[block] = 1 }
            END { for (block in denies) if (!(block in allows)) print FILENAME }' {} \; 2>/dev/null || true
    } | sed -n '1{s,^[.]/,,;p}'
}

# Any rewrite may guard files, and no pattern tells which do.
warn_of_rewrites() {
    { grep -RliEs --include=.htaccess '^[[:space:]]*(RewriteRule|Redirect)' "$@" || true; } | sed 's,^[.]/,,; s,^[.]flynn/site/,,; 5q' |
        while read -r file; do
            echo " !     The redirects and rewrites in $file do not apply here: if one of them hides a secret file, remove that file"
        done
}

# Leaves a starter for the file server of the platform, which serves the directory $1.
serve_files() {
    # The settings of Heroku's server for sites. They may have been moved along with the pages.
    if grep -Eqs '"basic_auth"[[:space:]]*:[[:space:]]*true' static.json "$1/static.json"; then
        fail "static.json asks for a password, and the file server checks none: type \`flynn route update DOMAIN --basic-auth USER\` for each route, then remove \`basic_auth\` from the file"
    fi
    # The file server takes the place of http-server and live-server.
    if [ -n "${NODE_HTTP_SERVER_PASSWORD-}" ] || grep -Eiqs '"start"[[:space:]]*:[[:space:]]*"([^"\]|\\.)*(--password|--htpasswd|_SERVER_PASSWORD)' package.json "$1/package.json"; then
        fail "the start script of package.json, or NODE_HTTP_SERVER_PASSWORD, asks for a password, and the file server checks none: type \`flynn route update DOMAIN --basic-auth USER\` for each route, then remove the password. Or run that server: put it among the \`dependencies\`, with the line \`web: npm start\` in a Procfile"
    fi
    guard=$(grep -rliEs --include=.htaccess '^[[:space:]]*Require[[:space:]]+([a-z]+-)?(user|group)' -- .htaccess "$1" | head -n 1)
    if [ -f Staticfile.auth ] || [ -f "$1/Staticfile.auth" ]; then guard=Staticfile.auth; fi
    [ -z "$guard" ] ||
        fail "${guard#.flynn/site/} asks for a password, and the file server checks none: type \`flynn route update DOMAIN --basic-auth USER\` for each route, or \`flynn route add http DOMAIN/DIRECTORY --basic-auth USER\` for one directory, then remove the file"
    guard=$(denying_htaccess ./.htaccess "./$1")
    [ -z "$guard" ] ||
        fail "${guard#.flynn/site/} may restrict access, but the file server does not read it: remove it, and each secret file that it hides. If it hides only names that begin with a dot, or files that you do not have, just delete it"
    warn_of_rewrites ./.htaccess "./$1"
    mkdir -p .flynn
    echo "$1" >.flynn/static-root
    cat >.flynn/static-server <<STARTER
#!/bin/sh
# Serves the files with the server that belongs to the platform.
root=\$(cat .flynn/static-root)
for server in "\${FLYNN_STATIC_SERVER-}" '${FLYNN_STATIC_SERVER-}' "\$(command -v flynn-receive)"; do
    if [ -n "\$server" ] && [ -x "\$server" ]; then
        exec "\$server" serve-static "\$root"
    fi
done
echo "this host has no file server: put flynn-receive on the PATH, or its path in FLYNN_STATIC_SERVER" >&2
exit 127
STARTER
    chmod +x .flynn/static-server
    count=$(find -L "$1" -type f | wc -l | tr -d ' ')
    if [ "$count" = 1 ]; then say "Serving 1 file"; else say "Serving $count files"; fi
}

# The language of an app that none of our buildpacks builds.
unknown_language() {
    for known in mix.exs:Elixir Cargo.toml:Rust build.sbt:Scala project.clj:Clojure deps.edn:Clojure Package.swift:Swift \
        deno.json:Deno stack.yaml:Haskell dune-project:OCaml pubspec.yaml:Dart gleam.toml:Gleam shard.yml:Crystal '*.csproj:.NET' '*.sln:.NET'; do
        for file in ${known%:*}; do
            [ ! -f "$file" ] || { echo "${known##*:}"; return; }
        done
    done
    return 1
}
