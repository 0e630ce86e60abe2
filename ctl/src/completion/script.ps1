# Completion of PROGRAM for PowerShell: PROGRAM completion powershell | Out-String | Invoke-Expression
Register-ArgumentCompleter -Native -CommandName PROGRAM -ScriptBlock {
  param($word, $line, $cursor)
  $typed = $line.CommandElements | Where-Object { $_.Extent.StartOffset -lt $cursor }
  $words = @($typed | Select-Object -Skip 1 | ForEach-Object { $_.ToString() })
  if ($word -eq '') { $words += ' ' }
  PROGRAM __complete -- @words 2>$null | ForEach-Object {
    [System.Management.Automation.CompletionResult]::new(($_ -split "`t")[0])
  }
}
