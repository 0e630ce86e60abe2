# Completion of PROGRAM for bash: source <(PROGRAM completion bash)
_PROGRAM() {
  local line=${COMP_LINE:0:COMP_POINT} words
  # COMP_WORDS is also split at = and :, as in --endpoints=host:2379.
  read -ra words <<<"$line"
  [[ $line != *[[:space:]] ]] || words+=("")
  mapfile -t COMPREPLY < <("$(type -P -- "$1" || echo PROGRAM)" __complete -- "${words[@]:1}" 2>/dev/null | cut -f1)
  # Bash replaces only the part after --flag=.
  COMPREPLY=("${COMPREPLY[@]#*=}")
}
complete -o default -o bashdefault -F _PROGRAM PROGRAM
