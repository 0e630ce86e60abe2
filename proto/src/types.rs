//! The fields of each message, for code that walks encoded messages of any type.

use std::{collections::HashMap, sync::LazyLock};

use prost::Message as _;
pub use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

use crate::DESCRIPTORS;

/// A field of a message.
#[derive(Debug)]
pub struct Field {
    /// The position in the declaration, which is also the position in the text.
    pub index: usize,
    pub name: String,
    pub kind: Type,
    /// The full type name, if the field is a message or an enum.
    pub of: String,
}

/// The messages and enums by their full names, such as `.etcdserverpb.PutRequest`.
#[derive(Debug, Default)]
pub struct Types {
    pub messages: HashMap<String, HashMap<u32, Field>>,
    pub enums: HashMap<String, HashMap<i32, String>>,
}

/// The types of etcd's files.
pub static TYPES: LazyLock<Types> = LazyLock::new(|| {
    let files = FileDescriptorSet::decode(DESCRIPTORS).expect("invariant: the build script encoded the descriptors");
    let mut types = Types::default();
    for file in &files.file {
        types.declare(file.package(), &file.message_type, &file.enum_type);
    }
    types
});

impl Types {
    fn declare(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        for declared in enums {
            let names = declared.value.iter().map(|value| (value.number(), value.name().to_owned())).collect();
            self.enums.insert(format!(".{scope}.{}", declared.name()), names);
        }
        for message in messages {
            let fields = (message.field.iter().enumerate())
                .map(|(index, field)| {
                    let (name, of) = (field.name().to_owned(), field.type_name().to_owned());
                    (field.number().unsigned_abs(), Field { index, name, kind: field.r#type(), of })
                })
                .collect();
            self.messages.insert(format!(".{scope}.{}", message.name()), fields);
            self.declare(&format!("{scope}.{}", message.name()), &message.nested_type, &message.enum_type);
        }
    }
}
