//! Checks that `src/generated` matches `etcd.proto`. Run with `UPDATE=1` to regenerate the files.

use std::{env, fs};

#[test]
fn the_generated_code_matches_the_proto_file() {
    let out = tempfile::tempdir().unwrap();
    let description = protox::compile(["etcd.proto"], ["."]).unwrap();
    let mut json = pbjson_build::Builder::new();
    json.register_file_descriptor(description.file[0].clone());
    json.preserve_proto_field_names().ignore_unknown_fields();
    json.out_dir(out.path()).build(&[".etcdserverpb"]).unwrap();
    prost_build::Config::new().bytes(["."]).out_dir(out.path()).compile_fds(description).unwrap();

    for name in ["etcdserverpb.rs", "etcdserverpb.serde.rs"] {
        let expected = fs::read(out.path().join(name)).unwrap();
        let path = format!("src/generated/{name}");
        if env::var_os("UPDATE").is_some() {
            fs::write(&path, &expected).unwrap();
        }
        assert!(fs::read(&path).unwrap() == expected, "{path} is outdated; run with UPDATE=1");
    }
}
