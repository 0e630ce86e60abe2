//! Generates `src/generated` from the `.proto` files. The result is committed, so that a build needs no generator.
//!
//! After changing a `.proto` file, run `REGENERATE=1 cargo test -p forebay-proto --test generated`.

use std::{collections::BTreeMap, env, error::Error, ffi::OsString, fs, io, path::Path};

use prost::Message as _;
use prost_build::{Service, ServiceGenerator};

const FILES: [&str; 12] = [
    "mvcc",
    "auth",
    "membership",
    "rpc",
    "raft_internal",
    "metadata",
    "lock",
    "election",
    "lease",
    "raft",
    "wal",
    "snap",
];

/// Generates a tonic client for every service, and a server only for KV, which tests imitate. Forebay's own servers do
/// not use tonic's.
struct ClientsAndKvServer;

impl ServiceGenerator for ClientsAndKvServer {
    fn generate(&mut self, service: Service, code: &mut String) {
        let builder = tonic_prost_build::configure().build_transport(false).build_server(service.proto_name == "KV");
        let mut generator = builder.service_generator();
        generator.generate(service, code);
        generator.finalize(code);
    }
}

fn generate(out: &Path) -> Result<(), Box<dyn Error>> {
    let descriptors = protox::compile(FILES.map(|name| format!("proto/{name}.proto")), ["proto"])?;
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut config = prost_build::Config::new();
    config.out_dir(out).bytes(["."]).service_generator(Box::new(ClientsAndKvServer)).compile_fds(descriptors)?;

    let health = protox::compile(["proto/health.proto"], ["proto"])?;
    fs::write(out.join("health_descriptors.bin"), health.encode_to_vec())?;
    Ok(prost_build::Config::new().out_dir(out).compile_fds(health)?)
}

fn read_files(dir: &Path) -> io::Result<BTreeMap<OsString, Vec<u8>>> {
    fs::read_dir(dir)?.map(|entry| entry.and_then(|entry| Ok((entry.file_name(), fs::read(entry.path())?)))).collect()
}

#[test]
fn the_generated_code_matches_the_proto_files() -> Result<(), Box<dyn Error>> {
    let committed = Path::new("src/generated");
    if env::var_os("REGENERATE").is_some() {
        generate(committed)?;
    }
    let fresh = tempfile::tempdir()?;
    generate(fresh.path())?;
    assert!(
        read_files(fresh.path())? == read_files(committed)?,
        "proto/src/generated is outdated; run REGENERATE=1 cargo test -p forebay-proto --test generated"
    );
    Ok(())
}
