# Completion of PROGRAM for fish: PROGRAM completion fish > ~/.config/fish/completions/PROGRAM.fish
function __PROGRAM_complete
  set -l words (commandline -opc)
  set -l last (commandline -ct)
  set -l program (command -s -- $words[1]; or echo PROGRAM)
  set -e words[1]
  $program __complete -- $words "$last" 2>/dev/null
end
# Without any such words, fish offers files.
complete -c PROGRAM -n 'count (__PROGRAM_complete) >/dev/null' -f -a '(__PROGRAM_complete)'
