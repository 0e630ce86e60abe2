#compdef PROGRAM
# Completion of PROGRAM for zsh: PROGRAM completion zsh > "${fpath[1]}/_PROGRAM"
_PROGRAM() {
  local -a found
  local word help
  while IFS=$'\t' read -r word help; do
    found+=("${word//:/\\:}${help:+:$help}")
  done < <("$(whence -p -- "$words[1]" || echo PROGRAM)" __complete -- "${(@)words[2,$CURRENT]}" 2>/dev/null)
  if (( $#found )); then
    _describe PROGRAM found
  else
    compset -P 1 '-*='
    _files
  fi
}
if [ "$funcstack[1]" = _PROGRAM ]; then _PROGRAM; else compdef _PROGRAM PROGRAM; fi
