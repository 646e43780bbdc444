//! The times of backups, as people write and read them.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan, Zoned};
use kv_service::units::parse_duration;

use crate::session::Session;

/// A time without a zone is in that of this machine.
pub fn parse(text: &str) -> Result<Timestamp, &'static str> {
    parse_at(text.trim(), &Zoned::now()).ok_or(
        "write a time like '2027-01-01 14:05', 'yesterday 14:05' or 2027-01-01T14:05:00Z, or an age like 26h",
    )
}

/// In the zone of this machine, and in a form that [`parse`] takes.
pub fn format(time: Timestamp) -> String {
    time.to_zoned(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S %:z").to_string()
}

pub fn warn_of_unknown_zone(session: &Session) {
    if let (Ok(name), Err(_)) = (std::env::var("TZ"), TimeZone::try_system()) {
        session.print_warning(format!("TZ={name} is not a known time zone, so times are in UTC"));
    }
}

fn parse_at(text: &str, now: &Zoned) -> Option<Timestamp> {
    // As in the names of regular backups.
    if let (10, Ok(seconds)) = (text.len(), text.parse::<u32>()) {
        return Timestamp::from_second(seconds.into()).ok();
    }
    if let Ok(age) = parse_duration(&text.trim_end_matches(" ago").replace(' ', "")) {
        return now.timestamp().checked_sub(age).ok();
    }
    let mut words = Vec::from_iter(text.split_whitespace().filter(|it| *it != "at"));
    let named_zone = TimeZone::get(words.last()?).ok();
    words.truncate(words.len() - usize::from(named_zone.is_some()));
    let now = now.with_time_zone(named_zone.unwrap_or_else(|| now.time_zone().clone()));
    let (day, clock) = match &words[..] {
        ["now"] => return Some(now.timestamp()),
        ["today", rest @ ..] => (now.date().to_string(), rest.concat()),
        ["yesterday", rest @ ..] => (now.date().yesterday().ok()?.to_string(), rest.concat()),
        [first, ..] if matches!(first.find(':'), Some(1 | 2)) => {
            // The last such time. With an offset, its date may be ahead of ours.
            let days = now.date().tomorrow().ok()?.series((-1_i64).days()).take(4);
            let mut times = days.filter_map(|day| parse_at(&format!("{day} {text}"), &now));
            return times.find(|it| *it <= now.timestamp());
        }
        [day, rest @ ..] => ((*day).to_owned(), rest.concat()),
        [] => return None,
    };
    let padding = if clock.find(':') == Some(1) { "0" } else { "" };
    let text = format!("{day} {padding}{clock}");
    let text = text.trim_end();
    text.parse::<Timestamp>().ok().or_else(|| {
        // A zone in brackets would be ignored.
        let local = text.parse::<DateTime>().ok().filter(|_| !text.contains('['))?;
        // When clocks change, the earlier reading is surely before the mistake.
        now.time_zone().to_ambiguous_timestamp(local).earlier().ok()
    })
}
