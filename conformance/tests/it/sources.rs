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

/// Returns the names of the tests in these files or folders. In `conformance/tests`, only the entries of `tests!`
/// tables run. Elsewhere, tests are the functions with a test attribute.
pub(crate) fn test_names(paths: &[&str]) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    let conformance_tests = root().join("conformance/tests");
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
            if path.starts_with(&conformance_tests) {
                let table = text.lines().skip_while(|line| *line != "tests! {").take_while(|line| *line != "}");
                names.extend(table.filter_map(entry_name).map(str::to_owned));
            } else {
                names.extend(test_functions(&text).into_iter().map(str::to_owned));
            }
        }
    }
    Ok(names)
}

/// Returns the name of the first function after each test attribute.
fn test_functions(text: &str) -> Vec<&str> {
    let mut names = Vec::new();
    let mut lines = text.lines().map(str::trim_start);
    while lines.any(|line| line == "#[test]" || line.starts_with("#[tokio::test")) {
        names.extend(lines.find_map(function_name));
    }
    names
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
