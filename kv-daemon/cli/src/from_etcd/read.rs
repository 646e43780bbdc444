//! Finds etcd's settings in its YAML file, the manifest of a pod, an env file, or a command line, also
//! in a unit of systemd.

use kv_api::text::{env, is_blank};
use kv_service::etcd_flags::{flag_name, is_flag};
use yaml_rust2::scanner::{Scanner, Token, TokenType};
use yaml_rust2::{Yaml, YamlLoader};

use super::{INCLUDES, Settings, VOLUME};

/// Bounds how deep YAML can nest.
const BLOCKS_MAX: usize = 500;

pub fn file(text: &str) -> Result<Settings, String> {
    let lines = text.lines().map(|it| it.trim_matches(is_blank));
    let lines = Vec::from_iter(lines.filter(|it| !it.is_empty() && !it.starts_with(['#', ';'])));
    let first_word = lines.first().and_then(|it| it.split(is_blank).next()).unwrap_or_default();
    let is_yaml = first_word == "---" || first_word.starts_with('{') || first_word.ends_with(':');
    let mut settings = Settings::new();
    if is_yaml {
        for document in parse_yaml(text)? {
            add_document(&document, &mut settings)?;
        }
    } else if first_word.starts_with('[') {
        for line in lines.join("\n").replace("\\\n", " ").lines() {
            if let Some(("Environment" | "ExecStart", rest)) = env::split_assignment(line) {
                settings.extend(command_line(rest)?);
            } else if let Some(("EnvironmentFile", path)) = env::split_assignment(line) {
                settings.insert(
                    format!("{INCLUDES}{}", path.trim_start_matches('-')),
                    "true".to_owned(),
                );
            }
        }
    } else if lines.iter().any(|it| it.starts_with("--") || it.contains(" --"))
        && !is_env_file(text)
    {
        settings = command_line(&lines.join("\n").replace("\\\n", " "))?;
    } else {
        for env::Variable { line, name, value, doubt } in env::parse(text, false)? {
            if value.starts_with("--") {
                settings.extend(command_line(&value)?);
            } else if let Some(flag) = flag_name(name) {
                doubt.map_or(Ok(()), |why| Err(format!("line {line}: {why}")))?;
                settings.insert(flag, value);
            }
        }
    }
    if lines.is_empty() || settings.keys().any(|it| is_flag(it) || it.starts_with(INCLUDES)) {
        return Ok(settings);
    }
    Err("found no settings of etcd: give its YAML file, env file, unit, pod or command line"
        .to_owned())
}

fn is_env_file(text: &str) -> bool {
    let is_plain = |it: &env::Variable<'_>| {
        !it.name.starts_with('-') && (it.value.starts_with("--") || !it.value.contains(" --"))
    };
    env::parse(text, false).is_ok_and(|variables| variables.iter().all(is_plain))
}

pub fn variables(variables: impl IntoIterator<Item = (String, String)>) -> Settings {
    variables.into_iter().filter_map(|(name, value)| Some((flag_name(&name)?, value))).collect()
}

fn command_line(text: &str) -> Result<Settings, String> {
    words(shlex::split(text).ok_or("a quote is not closed")?)
}

/// Reads `--name=a`, `-name a`, `--switch` and `ETCD_NAME=a`. Other words are skipped.
pub fn words(words: Vec<String>) -> Result<Settings, String> {
    let (mut settings, mut words) = (Settings::new(), words.into_iter().peekable());
    while let Some(word) = words.next() {
        let (name, value) =
            word.split_once('=').map_or((&*word, None), |it| (it.0, Some(it.1.to_owned())));
        let flag = name.trim_start_matches('-');
        if name.starts_with(['–', '—']) {
            return Err(format!("a flag begins with --, not with the dash in {name}"));
        } else if name.starts_with("--") && !flag.is_empty() || name != flag && is_flag(flag) {
            let value = value.or_else(|| words.next_if(|it| !it.starts_with('-')));
            settings.insert(flag.to_owned(), value.unwrap_or("true".to_owned()));
        } else {
            settings.extend(flag_name(name).zip(value));
        }
    }
    Ok(settings)
}

fn parse_yaml(text: &str) -> Result<Vec<Yaml>, String> {
    let mut block_count = 0;
    for Token(place, token) in Scanner::new(text.chars()) {
        block_count += usize::from(matches!(
            token,
            TokenType::BlockMappingStart | TokenType::BlockSequenceStart
        ));
        if matches!(token, TokenType::Alias(_)) || BLOCKS_MAX < block_count {
            return Err(format!(
                "line {}: give one member's settings, without aliases",
                place.line()
            ));
        }
    }
    YamlLoader::load_from_str(text).map_err(|why| format!("invalid YAML: {why}"))
}

fn add_document(document: &Yaml, settings: &mut Settings) -> Result<(), String> {
    if document["kind"].is_badvalue() {
        add_fields("", document, settings);
        return Ok(());
    }
    let pods = [&document["spec"], &document["spec"]["template"]["spec"]];
    for container in pods.into_iter().filter_map(|pod| items(&pod["containers"]).first()) {
        if !items(&container["envFrom"]).is_empty() {
            settings.insert(format!("{INCLUDES}the variables of envFrom"), "true".to_owned());
        }
        for path in
            items(&container["volumeMounts"]).iter().filter_map(|it| text_of(&it["mountPath"]))
        {
            settings.insert(format!("{VOLUME}{path}"), "true".to_owned());
        }
        // A value from `valueFrom` is not known here.
        let variable =
            |it: &Yaml| Some((text_of(&it["name"])?, text_of(&it["value"]).unwrap_or("$".into())));
        settings.extend(variables(items(&container["env"]).iter().filter_map(variable)));
        let arguments = items(&container["command"]).iter().chain(items(&container["args"]));
        let arguments = Vec::from_iter(arguments.filter_map(text_of));
        settings.extend(match arguments.iter().find(|it| it.contains(" --")) {
            Some(script) => command_line(script)?,
            None => words(arguments)?,
        });
    }
    Ok(())
}

fn add_fields(prefix: &str, fields: &Yaml, settings: &mut Settings) {
    for (name, value) in fields.as_hash().into_iter().flatten() {
        match text_of(name).unwrap_or_default().as_str() {
            "client-transport-security" => add_fields("", value, settings),
            "peer-transport-security" => add_fields("peer-", value, settings),
            name if value.is_hash() => add_fields(&format!("{prefix}{name}."), value, settings),
            name => settings.extend(text_of(value).map(|it| (format!("{prefix}{name}"), it))),
        }
    }
}

fn items(list: &Yaml) -> &[Yaml] {
    list.as_vec().map_or(&[], Vec::as_slice)
}

fn text_of(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(switch) => Some(switch.to_string()),
        Yaml::Array(items) => Some(Vec::from_iter(items.iter().filter_map(text_of)).join(",")),
        _ => None,
    }
}
