//! How `TcpTransport` wraps a request or an answer.

use super::*;
use crate::recording::check;

#[test]
fn a_record_keeps_its_bytes() {
    let encode = |request: &Bytes| {
        let mut record = Vec::new();
        write_record(&mut record, request).unwrap();
        record
    };
    let samples = [("request", Bytes::from("request"))];
    check("tcp-record", samples, encode, |it| read_record(&mut &it[..]).unwrap());
}
