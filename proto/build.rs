//! Derives serde's traits for the messages of the client API, in protobuf's JSON mapping.

fn main() -> std::io::Result<()> {
    println!("cargo:rerun-if-changed=src/generated/descriptors.bin");
    pbjson_build::Builder::new()
        .register_descriptors(include_bytes!("src/generated/descriptors.bin"))?
        .preserve_proto_field_names()
        .ignore_unknown_fields()
        .build(&[".mvccpb", ".authpb", ".etcdserverpb", ".membershippb", ".v3lockpb", ".v3electionpb"])
}
