//! Tests the text format of the CARP draft's membership table: a table survives a round trip, and
//! errors name the line and the field.

use carp::draft::table::TEXT_BYTES_MAX;
use carp::draft::{DraftError, MembershipTable, TableError, TableMember};
use proptest::prelude::*;

const HEAD: &str = "Proxy Array Information/1.0\r\nArrayEnabled: 1\r\nConfigID: 7\r\n\
                    ArrayName: kv\r\nListTTL: 600\r\n\r\n";
const MEMBER: &str = "one 10.0.0.1 7001 http://10.0.0.1/t agent/1 60 UP 100 0\r\n";

fn parse(text: &str) -> Result<MembershipTable, TableError> {
    MembershipTable::parse(text.as_bytes())
}

fn valid_table() -> MembershipTable {
    parse(&format!("{HEAD}{MEMBER}")).unwrap()
}

/// Replaces `from` with `to` in a valid table, and returns the resulting parse error.
fn error_after_replacing(from: &str, to: &str) -> TableError {
    let text = format!("{HEAD}{MEMBER}");
    assert!(text.contains(from), "{from}");
    parse(&text.replacen(from, to, 1)).expect_err("the invalid table was accepted")
}

#[test]
fn bare_line_feeds_are_read_too() {
    assert_eq!(parse(&format!("{HEAD}{MEMBER}").replace('\r', "")), Ok(valid_table()));
}

#[test]
fn errors_name_line_and_field() {
    let field = |line, field| TableError::Field { line, field };
    assert_eq!(error_after_replacing("/1.0", "/2.0"), TableError::Version("2.0".into()));
    assert_eq!(error_after_replacing("Proxy", "proxy"), TableError::NotATable);
    assert_eq!(error_after_replacing("Enabled: 1", "Enabled: 2"), field(2, "ArrayEnabled"));
    assert_eq!(error_after_replacing("ConfigID: 7", "ConfigID: 4294967296"), field(3, "ConfigID"));
    assert_eq!(error_after_replacing("ConfigID: 7", "ConfigID: +7"), field(3, "ConfigID"));
    assert_eq!(error_after_replacing("ArrayName", "Array"), field(4, "ArrayName"));
    assert_eq!(error_after_replacing("600", "ten"), field(5, "ListTTL"));
    assert_eq!(
        error_after_replacing("600\r\n\r\n", "600\r\n"),
        TableError::Expected { line: 6, what: "an empty line" }
    );
    assert_eq!(error_after_replacing(" 7001", " 70000"), field(7, "port"));
    assert_eq!(error_after_replacing(" 7001", "  7001"), field(7, "port"));
    assert_eq!(error_after_replacing("UP", "up"), field(7, "state"));
    assert_eq!(error_after_replacing(" 100 ", " 0 "), field(7, "load factor"));
    assert_eq!(error_after_replacing(" 0\r\n", "\r\n"), field(7, "cache size"));
    assert_eq!(
        error_after_replacing(" 0\r\n", " 0 0\r\n"),
        TableError::Expected { line: 7, what: "the end of the line" }
    );
    assert_eq!(parse(""), Err(TableError::MissingLine { line: 1 }));
    assert_eq!(parse("Proxy Array Information/1.0\r\n"), Err(TableError::MissingLine { line: 2 }));
    assert_eq!(parse(HEAD.trim_end()), Err(TableError::MissingLine { line: 6 }));
    assert_eq!(MembershipTable::parse(&[0xff; 9]), Err(TableError::NotText));
    assert_eq!(parse(&" ".repeat(TEXT_BYTES_MAX + 1)), Err(TableError::TooLong));
    assert_eq!(parse(&format!("{HEAD}{}", MEMBER.repeat(1025))), Err(TableError::TooManyMembers));
}

#[test]
fn the_array_uses_load_factors_and_includes_members_that_are_down() {
    let two = MEMBER.replace("one", "two").replace("UP 100", "DOWN 300");
    let draft = parse(&format!("{HEAD}{MEMBER}{two}")).unwrap().to_array().unwrap();
    let multipliers: Vec<f64> = draft.members().iter().map(|member| member.multiplier).collect();
    assert_eq!(multipliers, carp::draft::multipliers(&[1, 3]));
    assert_eq!(parse(HEAD).unwrap().to_array(), Err(DraftError::NoMembers));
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
        assert_eq!(table.to_text(), Err(TableError::Unwritable(field)));
    }
}

fn members() -> impl Strategy<Value = TableMember> {
    let word = "[!-~]{1,12}";
    (word, word, any::<u16>(), word, word, any::<(u32, bool, u32)>(), 1..=u32::MAX).prop_map(
        |(name, address, port, table_url, agent, (state_time_s, up, cache_mb), load_factor)| {
            TableMember {
                name,
                address,
                port,
                table_url,
                agent,
                state_time_s,
                up,
                load_factor,
                cache_mb,
            }
        },
    )
}

proptest! {
    #[test]
    fn a_written_table_can_be_read_back(
        enabled: bool,
        config_id: u32,
        array_name in "([!-~]([ -~]{0,9}[!-~])?)?",
        list_ttl_s: u32,
        members in proptest::collection::vec(members(), 0..5),
    ) {
        let table = MembershipTable { enabled, config_id, array_name, list_ttl_s, members };
        prop_assert_eq!(parse(&table.to_text().unwrap()), Ok(table));
    }

    #[test]
    fn parsing_never_panics(junk: Vec<u8>, at in 0..200usize, byte: u8) {
        let _ = MembershipTable::parse(&junk);
        let mut text = format!("{HEAD}{MEMBER}").into_bytes();
        let at = at % text.len();
        text[at] = byte;
        if let Ok(table) = MembershipTable::parse(&text) {
            prop_assert_eq!(parse(&table.to_text().unwrap()), Ok(table));
        }
    }
}
