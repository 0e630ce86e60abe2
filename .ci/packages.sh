# shellcheck shell=bash
# Installs packages of Python and Node.js in a folder that is kept between runs. A file in the folder records what it
# holds, so that a new interpreter, a new version of a package or an interrupted run installs them again.

python_packages() { # folder requirements...
  local folder=$1 wanted
  shift
  wanted="$(python3 --version) $*"
  [ "$(cat "$folder/installed" 2>/dev/null)" != "$wanted" ] || return 0
  python3 -c 'import sys; sys.exit(0 if sys.version_info >= (3, 15) else "python3 must be 3.15 or later")'
  python3 -m venv --clear "$folder"
  "$folder/bin/pip" install --quiet "$@"
  echo "$wanted" >"$folder/installed"
}

node_packages() { # folder packages...
  local folder=$1 wanted
  shift
  wanted="$(node --version) $*"
  [ "$(cat "$folder/node_modules/installed" 2>/dev/null)" != "$wanted" ] || return 0
  [ "$(node --print 'parseInt(process.versions.node)')" -ge 26 ] || { echo "node must be 26 or later" >&2; return 1; }
  npm install --silent --no-fund --no-audit --prefix "$folder" "$@"
  echo "$wanted" >"$folder/node_modules/installed"
}
