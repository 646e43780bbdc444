//! Tests the text format of the membership table in the Internet draft for CARP (Cache Array
//! Routing Protocol): a written table can be parsed back, and errors name the line and the field.
//! The draft calls the group of members an "array".

use carp::draft::table::TEXT_BYTES_MAX;
use carp::draft::{DraftError, MembershipTable, TableError, TableMember};
use proptest::prelude::*;

const HEADER: &str = "Proxy Array Information/1.0\r\nArrayEnabled: 1\r\nConfigID: 7\r\n\
                    ArrayName: kv\r\nListTTL: 600\r\n\r\n";
const MEMBER_LINE: &str = "one 10.0.0.1 7001 http://10.0.0.1/t agent/1 60 UP 100 0\r\n";

fn parse(text: &str) -> Result<MembershipTable, TableError> {
    MembershipTable::parse(text.as_bytes())
}

fn valid_table() -> MembershipTable {
    parse(&format!("{HEADER}{MEMBER_LINE}")).unwrap()
}

/// Replaces `from` with `to` in a valid table, and returns the resulting parse error.
fn error_after_replacing(from: &str, to: &str) -> TableError {
    let text = format!("{HEADER}{MEMBER_LINE}");
    assert!(text.contains(from), "{from}");
    parse(&text.replacen(from, to, 1)).expect_err("the invalid table was accepted")
}

#[test]
fn lines_may_end_without_a_carriage_return() {
    assert_eq!(parse(&format!("{HEADER}{MEMBER_LINE}").replace('\r', "")), Ok(valid_table()));
}

#[test]
fn errors_name_line_and_field() {
    let field_error = |line, field| TableError::InvalidField { line, field };
    assert_eq!(error_after_replacing("/1.0", "/2.0"), TableError::UnsupportedVersion("2.0".into()));
    assert_eq!(error_after_replacing("Proxy", "proxy"), TableError::NotATable);
    assert_eq!(error_after_replacing("Enabled: 1", "Enabled: 2"), field_error(2, "ArrayEnabled"));
    assert_eq!(
        error_after_replacing("ConfigID: 7", "ConfigID: 4294967296"),
        field_error(3, "ConfigID")
    );
    assert_eq!(error_after_replacing("ConfigID: 7", "ConfigID: +7"), field_error(3, "ConfigID"));
    assert_eq!(error_after_replacing("ArrayName", "Array"), field_error(4, "ArrayName"));
    assert_eq!(error_after_replacing("600", "ten"), field_error(5, "ListTTL"));
    assert_eq!(
        error_after_replacing("600\r\n\r\n", "600\r\n"),
        TableError::UnexpectedContent { line: 6, expected: "an empty line" }
    );
    assert_eq!(error_after_replacing(" 7001", " 70000"), field_error(7, "port"));
    assert_eq!(error_after_replacing(" 7001", "  7001"), field_error(7, "port"));
    assert_eq!(error_after_replacing("UP", "up"), field_error(7, "state"));
    assert_eq!(error_after_replacing(" 100 ", " 0 "), field_error(7, "load factor"));
    assert_eq!(error_after_replacing(" 0\r\n", "\r\n"), field_error(7, "cache size"));
    assert_eq!(
        error_after_replacing(" 0\r\n", " 0 0\r\n"),
        TableError::UnexpectedContent { line: 7, expected: "the end of the line" }
    );
    assert_eq!(parse(""), Err(TableError::MissingLine { line: 1 }));
    assert_eq!(parse("Proxy Array Information/1.0\r\n"), Err(TableError::MissingLine { line: 2 }));
    assert_eq!(parse(HEADER.trim_end()), Err(TableError::MissingLine { line: 6 }));
    assert_eq!(MembershipTable::parse(&[0xff; 9]), Err(TableError::NotText));
    assert_eq!(parse(&" ".repeat(TEXT_BYTES_MAX + 1)), Err(TableError::TooLong));
    assert_eq!(
        parse(&format!("{HEADER}{}", MEMBER_LINE.repeat(1025))),
        Err(TableError::TooManyMembers)
    );
}

#[test]
fn the_array_uses_load_factors_and_includes_members_that_are_down() {
    let second_member_line = MEMBER_LINE.replace("one", "two").replace("UP 100", "DOWN 300");
    let array = parse(&format!("{HEADER}{MEMBER_LINE}{second_member_line}"))
        .unwrap()
        .to_proxy_array()
        .unwrap();
    let multipliers: Vec<f64> = array.members().iter().map(|member| member.multiplier).collect();
    assert_eq!(multipliers, carp::draft::multipliers(&[1, 3]));
    assert_eq!(parse(HEADER).unwrap().to_proxy_array(), Err(DraftError::NoMembers));
}

#[test]
fn a_table_that_could_not_be_parsed_back_is_not_written() {
    type Change = fn(&mut MembershipTable);
    let cases: [(&'static str, Change); 5] = [
        ("ArrayName", |table| table.array_name = "k\nv".into()),
        ("name", |table| table.members[0].name = "a b".into()),
        ("agent", |table| table.members[0].agent = String::new()),
        ("table URL", |table| table.members[0].table_url = "x\r\nevil".into()),
        ("load factor", |table| table.members[0].load_factor = 0),
    ];
    for (field, change) in cases {
        let mut table = valid_table();
        change(&mut table);
        assert_eq!(table.to_text(), Err(TableError::UnwritableField(field)));
    }
}

fn any_member() -> impl Strategy<Value = TableMember> {
    let word = "[!-~]{1,12}";
    (word, word, any::<u16>(), word, word, any::<(u32, bool, u32)>(), 1..=u32::MAX).prop_map(
        |(name, address, port, table_url, agent, (state_time_s, is_up, cache_mb), load_factor)| {
            TableMember {
                name,
                address,
                port,
                table_url,
                agent,
                state_time_s,
                is_up,
                load_factor,
                cache_mb,
            }
        },
    )
}

proptest! {
    #[test]
    fn a_written_table_can_be_read_back(
        is_enabled: bool,
        config_id: u32,
        array_name in "([!-~]([ -~]{0,9}[!-~])?)?",
        list_ttl_s: u32,
        members in proptest::collection::vec(any_member(), 0..5),
    ) {
        let table = MembershipTable { is_enabled, config_id, array_name, list_ttl_s, members };
        prop_assert_eq!(parse(&table.to_text().unwrap()), Ok(table));
    }

    #[test]
    fn parsing_never_panics(junk: Vec<u8>, at in 0..200usize, byte: u8) {
        let _ = MembershipTable::parse(&junk);
        let mut text = format!("{HEADER}{MEMBER_LINE}").into_bytes();
        let at = at % text.len();
        text[at] = byte;
        if let Ok(table) = MembershipTable::parse(&text) {
            prop_assert_eq!(parse(&table.to_text().unwrap()), Ok(table));
        }
    }
}
