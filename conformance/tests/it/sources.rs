//! Finds the names of tests in the source files, to check the documents that refer to them.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

/// Returns the root of the repository.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the names that may be tests in these files or folders: private functions, and entries of `tests!` tables.
pub(crate) fn test_names(paths: &[&str]) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    let mut pending: Vec<PathBuf> = paths.iter().map(|path| root().join(path)).collect();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                let name = entry?.file_name();
                if name != "target" && !name.to_string_lossy().starts_with('.') {
                    pending.push(path.join(name));
                }
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path)?;
            let table = text.lines().skip_while(|line| *line != "tests! {").take_while(|line| *line != "}");
            names.extend(table.filter_map(entry_name).map(str::to_owned));
            names.extend(text.lines().filter_map(function_name).map(str::to_owned));
        }
    }
    Ok(names)
}

fn function_name(line: &str) -> Option<&str> {
    let signature = line.trim_start().trim_start_matches("async ").strip_prefix("fn ")?;
    Some(signature.split_once('(')?.0)
}

/// An entry begins with a load, such as `Light`, and a name. Comments and continued lines do not.
fn entry_name(line: &str) -> Option<&str> {
    let (load, rest) = line.trim_start().split_once(' ')?;
    rest.split([' ', ';']).next().filter(|_| load.chars().all(char::is_alphabetic))
}
