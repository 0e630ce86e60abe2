//! Runs loads against the empty server and checks the reports.

mod reports;
