//! The flags of the bundled server: every flag of etcd 3.7, and its validation.

mod discovery;
mod host;
mod older;
mod settings;
mod table;
mod validate;

pub use host::default_host;
pub use older::OLDER;
pub use settings::ServerSettings;
pub use table::{UNUSED, flags};
pub use validate::{SourcedSettings, Validation, progress_interval, streams, validate};
