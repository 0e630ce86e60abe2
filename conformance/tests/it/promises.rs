//! Checks that `docs/INVARIANTS.md` and `docs/FAULTS.md` match the tests. Each row has a test, and each numbered test
//! has a row.

use std::{collections::BTreeSet, fs};

use crate::{
    harness::tests,
    sources::{root, test_names},
};

tests! {
    Light every_promise_of_the_gateway_has_a_test_that_begins_with_its_number;
    Light the_list_of_faults_names_tests_that_exist_and_all_that_are_numbered;
}

/// Returns the number at the start of a row or test name, such as `g4`.
fn number<'t>(text: &'t str, letters: &[char]) -> Option<&'t str> {
    let digits = text.strip_prefix(letters)?;
    let count = digits.bytes().take_while(u8::is_ascii_digit).count();
    (count > 0).then(|| &text[..=count])
}

/// The number of a test that has one.
fn numbered<'t>(name: &'t str, letters: &[char]) -> Option<&'t str> {
    number(name, letters).filter(|number| name[number.len()..].starts_with('_'))
}

async fn every_promise_of_the_gateway_has_a_test_that_begins_with_its_number() -> anyhow::Result<()> {
    let list = fs::read_to_string(root().join("docs/INVARIANTS.md")).expect("the list");
    let rows: BTreeSet<String> =
        list.lines().filter_map(|line| number(line.strip_prefix("| ")?, &['b', 'g'])).map(str::to_owned).collect();
    assert_eq!(rows.iter().filter(|row| row.starts_with('b')).count(), 45, "{rows:?}");
    let names = test_names(&["gateway", "keyspace", "edge", "conformance/src", "conformance/tests"])?;
    let held: BTreeSet<String> =
        names.iter().filter_map(|name| numbered(name, &['b', 'g'])).map(str::to_owned).collect();
    assert_eq!(rows, held, "rows on the left, tests on the right");
    Ok(())
}

async fn the_list_of_faults_names_tests_that_exist_and_all_that_are_numbered() -> anyhow::Result<()> {
    const LETTERS: [char; 6] = ['k', 'n', 'l', 'w', 't', 'a'];
    let list = fs::read_to_string(root().join("docs/FAULTS.md")).expect("the list");
    let names = test_names(&["server", "keyspace", "storage", "utl", "gateway", "loadtest", "conformance"])?;
    let mut rows = 0;
    let mut named = BTreeSet::new();
    for line in list.lines() {
        rows += usize::from(line.strip_prefix("| ").is_some_and(|row| number(row, &LETTERS).is_some()));
        named.extend(line.split('`').skip(1).step_by(2).filter(|word| word.contains('_')));
    }
    assert_eq!(rows, 20 + 12 + 5 + 7 + 2 + 2);
    let missing: Vec<_> = named.iter().filter(|name| !names.contains(**name)).collect();
    assert!(missing.is_empty(), "there are no tests {missing:?}");
    let unnamed = names.iter().filter(|name| numbered(name, &LETTERS).is_some() && !named.contains(name.as_str()));
    assert_eq!(unnamed.collect::<Vec<_>>(), Vec::<&String>::new());
    Ok(())
}
