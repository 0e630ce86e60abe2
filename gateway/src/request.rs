//! Facts about one request: its method, its keys and sizes, and what admission found out about it.

pub(crate) mod admitted;
pub(crate) mod buffered_request;
pub(crate) mod call;
pub(crate) mod key_sort;
pub(crate) mod summary;
