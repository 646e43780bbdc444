//! Files as people save them, and the keys that they give.

use clap::Parser;
use kv_client::Expiry;

use super::*;
use crate::spreadsheet;

/// `arguments` begins with a file name. The servers take values of 1 KiB.
fn with_items<T>(
    arguments: &str,
    content: &[u8],
    use_items: impl FnOnce(&mut Items<'_>, &Remarks) -> Result<T, String>,
) -> Result<T, String> {
    let dir = tempfile::tempdir().unwrap();
    let mut args = ImportArgs::parse_from(["import"].into_iter().chain(arguments.split(' ')));
    args.file = dir.path().join(&args.file).display().to_string();
    std::fs::write(&args.file, content).unwrap();
    let remarks = Remarks::new(args.from);
    let source = Source::open(&args.file, |input| ValueLimit::fixed(input, 1 << 10)).unwrap();
    let mut items: Items<'_> = Box::new(input::items(&source, &args, b"", &remarks)?);
    use_items(&mut items, &remarks)
}

type Items<'a> = Box<dyn Iterator<Item = Result<input::Item, String>> + 'a>;

/// The keys as `key=value|...`, and the remarks if one is a doubt.
fn read(arguments: &str, content: &[u8]) -> Result<(String, String), String> {
    with_items(arguments, content, describe)
}

fn describe(items: &mut Items<'_>, remarks: &Remarks) -> Result<(String, String), String> {
    let items: Vec<input::Item> = items.collect::<Result<_, _>>()?;
    let pair = |it: &input::Item| {
        let ttl = match it.expiry {
            Expiry::After { ttl_ms } => format!(" for {ttl_ms}"),
            _ => String::new(),
        };
        [&it.key[..], b"=", &it.record.value, ttl.as_bytes()].concat()
    };
    let pairs = Vec::from_iter(items.iter().map(pair));
    let doubts = if remarks.has_doubts() { remarks.messages().join("\n") } else { String::new() };
    Ok((String::from_utf8_lossy(&pairs.join(&b'|')).into_owned(), doubts))
}

fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(to_bytes).collect()
}

#[test]
fn each_format_is_recognized_in_each_encoding_and_with_any_line_ends() {
    for text in [
        "a\tKöln\n\n# comment\nb\t1.10\n",
        "Key\tValue\na\t\"Köln\"\nb\t1.10",
        "key,value\na,Köln\n,\n\"b\",\"1.10\",\n",
        "# made today\nValue;Key\nKöln;a\n1.10;b\n",
        "sep=|\nkey|value\na|Köln\nb|1.10\n",
        "# comment\nexport a = 'Köln' # city\nb=1.10 # version\n",
        "{\t\"key\":\"a\",\"value\":\"Köln\"}\n{\"key\":\"b\",\"value_b64\":\"MS4xMA==\"}\n",
        "// comment\n{\n\t\"a\": \"Köln\", /* city */\n\t\"b\": 1.10,\n}\n",
        "{\"items\":[\n{\"key\":\"a\",\"value\":\"Köln\"},\n{\"key\":\"b\",\"value\":\"1.10\"}\n],\"more\":false}",
        "{\"key\":\"a\",\"flags\":0,\"value\":\"S8O2bG4=\"}\n{\"key\":\"b\",\"flags\":0,\"value\":\"MS4xMA==\"}",
        r#"[{"key":"a","flags":0,"value":"S8O2bG4="},{"Key":"b","Flags":0,"Value":"MS4xMA=="}]"#,
        r#"{"kvs":[{"key":"YQ==","mod_revision":2,"value":"S8O2bG4="},
            {"key":"Yg==","mod_revision":"3","value":"MS4xMA=="}]}"#,
    ] {
        let expected = Ok(("a=Köln|b=1.10".to_owned(), String::new()));
        assert_eq!(read("f", text.as_bytes()), expected, "{text:?}");
        assert_eq!(read("f --encoding utf-16le", &utf16(text, u16::to_le_bytes)), expected);
        for end in ["\n", "\r\n", "\r"] {
            let text = format!("\u{feff}{}", text.replace('\n', end));
            let [little, big] = [u16::to_le_bytes, u16::to_be_bytes].map(|it| utf16(&text, it));
            for content in [text.as_bytes(), &little, &big] {
                assert_eq!(read("f", content), expected, "{content:?}");
            }
        }
    }
}

#[test]
fn a_second_possible_reading_is_a_doubt_until_a_flag_settles_it() {
    let rows: &[(&str, &[u8], &str, &str)] = &[
        (
            "f",
            b"{u}/a\t1\t2\r\n[b]\t C:\\dir \nc\t{\"d\":\"\"}",
            "{u}/a=1\t2|[b]= C:\\dir |c={\"d\":\"\"}",
            "further tabs",
        ),
        ("f", b"key\tvalue\n", "key=value", ""),
        ("f", b"a\t1\n\xef\xbb\xbfb\t2\n", "a=1|b=2", ""),
        ("f", b"a\tC:\\\\dir\\n", r"a=C:\\dir\n", "--from list"),
        ("f --from list", b"a\tC:\\\\dir\\n", "a=C:\\dir\n", ""),
        ("f", b"a\t\"x, y\"", "a=\"x, y\"", "--from tsv"),
        ("f --from lines", b"a\t\"x, y\"", "a=\"x, y\"", ""),
        ("f --from tsv", b"a\t\"x,\ny\"", "a=x,\ny", ""),
        ("f", b"a\t\"x \"\"y\"\" z\"\r\n", "a=x \"y\" z", "--from lines"),
        ("f", b"a\tK\xf6ln", "a=K\u{fffd}ln", "--encoding"),
        ("f --from lines", b"a\0\t\0\xff", "a\0=\0\u{fffd}", ""),
        ("f --encoding cp1252", b"key;value\na;K\xf6ln", "a=Köln", ""),
        ("f", b"a\t1\t", "a=1\t", "--from tsv"),
        ("f", b"a \t1", "a =1", "spaces"),
        ("f.csv", b"a;1,5", "a=1,5", "--from csv"),
        ("f", b"A=1 B=2", "A=1 B=2", "its own line"),
        (".env.local", b"A='it'\\''s'\t# c", "A=it's", ""),
        ("f --from list", b"a\t1\n\xef\xbb\xbfa\t2", "a=1|\u{feff}a=2", ""),
        ("f", br#"{"key":"k","value":"v","a":"h"}"#, "k=v", "--from object"),
        ("f", br#"{"key":"user","value":"1234","mod_revision":2}"#, "user=1234", ""),
        ("f", br#"{"key":"a","value":"blue","flags":0}"#, "a=n[\u{fffd}", "--from lines"),
        ("f", b"A=$B", "A=$B", "not expanded"),
        ("f", b"A='$B'\nC=#fff\nD=\"1\\n2\n3\"\nE= # none", "A=$B|C=#fff|D=1\n2\n3|E=", ""),
        ("f", br#"{"a":{"b":1}}"#, r#"a={"b":1}"#, "nested"),
        ("f --from object", br#"{"key":"a//b"}"#, "key=a//b", ""),
        ("f", br#"{"items":[{"key":"a","value":""}],"more":true}"#, "a=", "only some"),
        (
            "f",
            br#"{"items":[{"key":"a","value":"1"}],"kvs":[{"key":"b","value":"2"}]}"#,
            "a=1|b=2",
            "both",
        ),
        ("f", br#"{"items":[{"key":"a","value":""}],"ttl":5}"#, "a=", "`ttl` is ignored"),
        ("f", br#"{"key":"a","value":"1","expireat":5}"#, "a=1", "`expireat` is ignored"),
        ("f --from lines", br#"{"key":"a","value":"1","expireat":5}"#, "a=1", ""),
        ("f", br#"{"key":"a","value":"1","value_b64":"Mg=="}"#, "a=1", "`value_b64` is ignored"),
        ("f", br#"{"key":"a","flags":4,"value":"MQ=="}"#, "a=1", "`flags` is ignored"),
        ("f", br#"{"key":"YQ==","mod_revision":2,"lease":7}"#, "a=", "`lease` is left out"),
        ("f", b"Value;Owner;Key\n1;\"x;\ny\";a", "a=1", "only the columns"),
        ("f", b"key,value\na, 1", "a=1", "spaces around"),
        ("f", b"Name\tWert\na\t1", "Name=Wert|a=1", "a header"),
        ("f", b"a\t1\na\t2", "a=1|a=2", "repeated"),
        ("f", b"a\tcmVk\nb\t\nc\t/w==", "a=cmVk|b=|c=/w==", "base64"),
        ("f", b"a\tcmVk\nb\tx", "a=cmVk|b=x", ""),
        ("f", b"a\ttrue\nb\t8080\nc\tblue", "a=true|b=8080|c=blue", ""),
        ("f", br#"{"key":"a","value":"cmVk"}"#, "a=cmVk", "base64"),
        ("f --from consul", br#"{"key":"a","value":"cmVk"}"#, "a=red", ""),
        ("f --from etcd", br#"{"key":"YQ==","value":"cmVk"}"#, "a=red", ""),
        ("f", br#"{"key":"a","value":"cmVk","revision":1,"create_revision":1}"#, "a=cmVk", ""),
        ("f", br#"{"key":"a","value":"1","export_prefix":""}"#, "a=1", "cut short"),
        ("f", br#"{"key":"a","ttl":600,"value":"x"}"#, "a=x for 600000", ""),
        ("f --ttl 5s", br#"{"key":"a","ttl":600,"value":"x"}"#, "a=x for 5000", ""),
        ("f", br#"[{"key":"a","TTL":"2m","value":"x"}]"#, "a=x for 120000", ""),
        ("f", br#"{"key":"a","pttl":20,"value":"x"}"#, "a=x for 1000", ""),
        ("f", br#"{"key":"a","ttl":-1,"value":"x"}"#, "a=x", ""),
        ("f", br#"{"key":"a","ttl":0,"value":"x"}"#, "a=x", "permanent"),
    ];
    for (arguments, content, expected, doubt) in rows {
        let (keys, doubts) = read(arguments, content).unwrap();
        assert_eq!((&*keys, doubts.is_empty()), (*expected, doubt.is_empty()), "{doubts}");
        assert!(doubts.contains(doubt), "{doubts}");
    }
}

#[test]
fn a_refusal_names_the_line_and_the_cause() {
    let rows: &[(&[u8], &str)] = &[
        (b"key,value\r\n\r\na,\"1\r\nb,2\r\n", "line 3: a quote is not closed"),
        (b"key,value\na,\"1\n2\"\nb,1,5\n", "line 4: the row has too many columns"),
        (b"Settings,\nkey,value\na,1\n", "line 2: this header must be the first row"),
        (b"key,value\na,K\xf6ln\n", "line 2: this is not text"),
        (b"a\t1\n{\"key\":\t\"cut\n", "line 2: invalid JSON"),
        (b"a\t1\n\tv", "line 2: a key must be"),
        (b"{\n\"a\":null}", "line 2: `a`: null"),
        (b"A=1\nB=\"2\n", "line 2: the quote is never closed"),
        (b"a\n1\n", "-w json"),
        (br#"{"key":"a","ttl":-2,"value":"x"}"#, "line 1: `ttl` must be"),
        (br#"{"key":"a","ttl":1800000000,"value":"x"}"#, "line 1: `ttl` must be"),
        (br#"{"key":"a","ttl":"soon","value":"x"}"#, "line 1: `ttl` must be"),
        (b"key,value\na,K\xf6ln\n", "--encoding windows-1252"),
        // UTF-16 that is cut short or has no mark, UTF-32, and gzip.
        (b"\xff\xfea\0\t\0b", "line 1: this is not text"),
        (b"a\0\t\0b\0", "--encoding utf-16le"),
        (b"\xff\xfe\0\0a\0\0\0\t\0\0\0", "save it as UTF-8"),
        (b"\x1f\x8b\x08\0\t\0", "unpack it"),
        (b"{\n/* one\ntwo */\n\"a\":null}", "line 4: `a`: null"),
        (b"{\n\"a\":1}\n/* one\n{\"b\":2}", "a comment is never closed"),
        (b"{\n\"a\":1,\n\"b\":c/d,\n\"e\":2}", "line 3: a / is outside"),
        (b"{\n'a':1}", "line 2: JSON needs straight double quotes"),
        ("{\n\"a\": “b”}".as_bytes(), "line 2: JSON needs straight double quotes"),
        ("{\n\u{a0}\"a\":1}".as_bytes(), "line 2: replace the unusual spaces"),
        (b"PK\x03\x04\t", "workbook"),
    ];
    for (content, expected) in rows {
        let error = read("f", content).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    // The crate for comments has other code for long texts.
    let pairs = "\"a\": \"//\", // one\n".repeat(40);
    for (middle, expected) in [("\"b\": b/c", "line 42: a /"), ("/* b", "never closed")] {
        let error = read("f", format!("{{\n{pairs}{middle}\n{pairs}}}").as_bytes()).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let error = read("f --from consul", br#"{"a":"cmVk"}"#).unwrap_err();
    assert!(error.contains("there is no `key`"), "{error}");
}

#[test]
fn a_row_of_totals_gets_a_remark() {
    for (key, count) in [("Total", 1), ("Grand Total:", 1), ("app/total", 0)] {
        let remarks = Remarks::new(None);
        input::Entry::new(3, key, "12").check_for_title(&remarks);
        assert_eq!(remarks.messages().len(), count, "{key}");
    }
}

proptest::proptest! {
    #[test]
    fn no_text_causes_a_panic(text in "(key|value|[a\u{feff}ö,;=:#/*'\"{}\\[\\]\\\\ \t\r\n]){0,20}") {
        for arguments in ["f", "f --from csv", "f --from json", "f --from env"] {
            proptest::prop_assert_ne!(read(arguments, text.as_bytes()), Err(String::new()));
        }
    }

    #[test]
    fn an_exported_cell_is_no_formula_and_is_read_back(text in "[a1'=+@ \t\r\0-]{0,4}") {
        let [_, cell, encoding] = spreadsheet::encode_row(b"k", text.as_bytes());
        proptest::prop_assert!(cell.chars().next().is_none_or(|c| c.is_alphabetic() || c == '\''));
        proptest::prop_assert_eq!(spreadsheet::decode_cell(&cell, &encoding), Ok(text.into_bytes()));
    }
}

#[test]
fn a_binary_key_may_begin_like_a_mark() {
    assert_eq!(read("f --from lines", b"\xff\xfek\tv\n").unwrap().0, "\u{fffd}\u{fffd}k=v");
}

/// The arguments, the start of a file, and what stands before and after the value of a record.
const FORMATS: [(&str, &str, &str, &str); 8] = [
    ("f --from lines", "", "k\t", "\n"),
    ("f --from lines --encoding cp1252", "", "k\t", "\n"),
    ("f --from csv", "key,value\n", "k,\"", "\"\n"),
    ("f --from env", "", "k='", "'\n"),
    ("f --from properties", "", "k=", "\n"),
    ("f --from json", "[", r#"{"key":"k","value":""#, r#""},"#),
    ("f --from json", r#"{"items":["#, r#"{"key":"k","value":""#, r#""},"#),
    ("f --from object", "{", r#""k":""#, r#"","#),
];

/// The number of items before the first error, and that error.
fn count_until_error(arguments: &str, content: &str) -> (usize, String) {
    with_items(arguments, content.as_bytes(), |items, _| {
        let mut count = 0;
        let error = items.find_map(|it| it.inspect(|_| count += 1).err());
        Ok((count, error.unwrap_or_default()))
    })
    .unwrap_or_else(|why| (0, why))
}

/// Regression: all formats but lines were read into memory, where short rows took twenty times their size.
#[test]
fn each_format_gives_its_keys_before_the_rest_of_the_file_is_read() {
    for (arguments, start, before, after) in FORMATS {
        let records = format!("{before}{}{after}", "v".repeat(40_000)).repeat(30);
        let (count, error) = count_until_error(arguments, &format!("{start}{records}\0"));
        assert!(29 <= count && !error.is_empty(), "{arguments}: {count} {error}");
    }
}

#[test]
fn a_record_is_limited_in_each_format_also_if_it_has_many_lines() {
    let (value, lines) =
        ("v".repeat(4200 << 10), format!("{}\\\n", "v".repeat(100 << 10)).repeat(42));
    for (arguments, start, before, _) in &FORMATS[1..] {
        let has_lines = ["csv", "env", "properties"].iter().any(|it| arguments.ends_with(it));
        let value = if has_lines { &lines } else { &value };
        let (_, error) = count_until_error(arguments, &format!("{start}{before}{value}"));
        assert!(error.contains("record is larger than 4098KiB"), "{arguments}: {error}");
    }
}

#[test]
fn empty_cells_and_fields_are_limited_too() {
    let error = read("f.csv", ",".repeat(20_000).as_bytes()).unwrap_err();
    assert!(error.contains("line 1: the row has more than 16384 columns"), "{error}");
    let line = format!(r#"{{"key":"k"{}}}"#, r#","":0"#.repeat(100_000));
    let error = read("f --from lines", line.as_bytes()).unwrap_err();
    assert!(error.contains("more than 100000 fields"), "{error}");
}

#[test]
fn lines_are_recognized_if_the_first_is_cut_within_an_escape() {
    for shift in ["", "v", "vvv"] {
        let value = shift.to_owned() + &r"\u0001".repeat(180_000);
        let content = format!("{{\"key\":\"a\",\"value\":\"{value}\"}}\nb\t2\n");
        assert_eq!(count_until_error("f", &content), (2, String::new()));
    }
}

#[test]
fn json_is_cut_only_between_its_values() {
    for (content, expected) in [
        (
            "{\"a\":\"}\\\",\\\\\",\"b\":[1,/*]*/{\"c\":\"]\"}]}",
            Ok("a=}\",\\|b=[1,     {\"c\":\"]\"}]"),
        ),
        ("{\"items\":[ {\"a\":1},2],\"kvs\":[]}", Ok("items=[ {\"a\":1},2]|kvs=[]")),
        ("{\"a\":1// c\r,# d\r\"b\":true/**/}", Ok("a=1|b=true")),
        ("{\n\"count\":0,\"items\":[ ]}", Ok("")),
        ("[]\n\u{feff}[{\"key\":\"a\",\"value\":\"1\"},]", Ok("a=1")),
        ("{\n\"value\":\"1\",\n\"key\":\"a\"}", Ok("a=1")),
        ("{\r\n\"a\":1\r\n \"b\":2}", Err("line 3: invalid JSON at column 2: expected `,` or `}`")),
        ("{\n\"a\":1, \"b\":[tru]}", Err("line 2: invalid JSON at column 16")),
        ("{\n\"a\":\"1,\n\"b\":2}", Err("control character")),
        ("[{\"key\":\"a\",\"value\":\"1\"},\n", Err("line 2: invalid JSON at column 1: EOF")),
        ("{\"items\":[{\"key\":\"a\",\"val", Err("the export was cut")),
        ("[\n[]]", Err("line 2: expected a JSON object")),
        ("{\n\"kv_export\":\"end\",\"lines\":0}", Err("an export from a backup")),
        (" // nothing", Err("it is empty")),
    ] {
        match (read("f --from json", content.as_bytes()), expected) {
            (Err(error), Err(cause)) => assert!(error.contains(cause), "{content}: {error}"),
            (found, _) => assert_eq!(found.map(|it| it.0).as_deref().ok(), Some(expected.unwrap())),
        }
    }
}

proptest::proptest! {
    #[test]
    fn a_table_is_read_as_the_crate_csv_writes_it(values in proptest::collection::vec("[aö,;\"\r\n]{0,6}", 1..5)) {
        let mut writer = csv::Writer::from_writer(b"key,value\n".to_vec());
        values.iter().for_each(|it| writer.write_record(["k", it]).unwrap());
        let expected = Vec::from_iter(values.iter().map(|it| format!("k={it}"))).join("|");
        let found = read("f --from csv", &writer.into_inner().unwrap());
        proptest::prop_assert_eq!(found, Ok((expected, String::new())));
    }
}
