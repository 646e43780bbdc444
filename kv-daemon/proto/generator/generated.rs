//! Checks that `src/generated` matches `etcd.proto`. Run with `UPDATE=1` to regenerate the files.

use std::{env, fs};

#[test]
fn the_generated_code_matches_the_proto_file() {
    let out_dir = tempfile::tempdir().unwrap();
    let descriptors = protox::compile(["etcd.proto"], [".."]).unwrap();
    let mut json_generator = pbjson_build::Builder::new();
    json_generator.register_file_descriptor(descriptors.file[0].clone());
    json_generator.preserve_proto_field_names().ignore_unknown_fields();
    json_generator.out_dir(out_dir.path()).build(&[".etcdserverpb"]).unwrap();
    prost_build::Config::new()
        .bytes(["."])
        .out_dir(out_dir.path())
        .compile_fds(descriptors)
        .unwrap();

    for name in ["etcdserverpb.rs", "etcdserverpb.serde.rs"] {
        let expected = fs::read(out_dir.path().join(name)).unwrap();
        let path = format!("../src/generated/{name}");
        if env::var_os("UPDATE").is_some() {
            fs::write(&path, &expected).unwrap();
        }
        assert!(fs::read(&path).unwrap() == expected, "{path} is outdated; run with UPDATE=1");
    }
}
