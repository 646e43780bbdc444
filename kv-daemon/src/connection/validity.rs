//! When the certificates of a node end, and from when on that is worth a warning.

use std::path::Path;

use kv_client::internal::pem::read_certificates;
use x509_parser::parse_x509_certificate;
use x509_parser::time::ASN1Time;

use crate::config::security::SecurityConfig;

const DAY: u64 = 24 * 3600;

/// The warning begins when a quarter of the lifetime is left, since automatic renewals come at a third
/// or earlier. These are its bounds, in seconds.
const NOTICE_MIN: u64 = 600;
const NOTICE_MAX: u64 = 30 * DAY;

/// The times are in seconds since 1970.
#[derive(Clone, Debug)]
pub struct Validity {
    /// The flag and its file.
    name: String,
    start: u64,
    end: u64,
}

impl Validity {
    pub fn of_files(config: &SecurityConfig) -> Vec<Validity> {
        let (clients, nodes) = (config.client_tls.as_ref(), config.node_tls.as_ref());
        // A chain ends with its first certificate. A file of CAs may keep one that was replaced.
        let chain = |flag, path: &Path| Validity::of_file(flag, path).min_by_key(|it| it.end);
        let cas = |flag, path: &Path| Validity::of_file(flag, path).max_by_key(|it| it.end);
        let validities = [
            clients.and_then(|(own, _)| chain("--tls-cert", &own.certificate)),
            clients.and_then(|(_, ca)| cas("--tls-client-ca", ca.as_ref()?)),
            nodes.and_then(|it| chain("--peer-cert", &it.own.certificate)),
            nodes.and_then(|it| cas("--peer-ca", &it.ca_file)),
        ];
        validities.into_iter().flatten().collect()
    }

    fn of_file(flag: &str, path: &Path) -> impl Iterator<Item = Validity> + use<> {
        let name = format!("{flag} {}", path.display());
        let periods =
            read_certificates(path).unwrap_or_default().into_iter().filter_map(|it| period_of(&it));
        periods.map(move |(start, end)| Validity { name: name.clone(), start, end })
    }

    pub fn warning(&self, now: u64) -> Option<String> {
        let Validity { name, start, end } = self;
        let notice = (end.saturating_sub(*start) / 4).clamp(NOTICE_MIN, NOTICE_MAX);
        if *end < now {
            Some(format!("{name} has expired {} ago, so new connections fail", span(now - end)))
        } else if now < *start {
            Some(format!("{name} becomes valid only in {}", span(start - now)))
        } else {
            (end - now < notice).then(|| format!("{name} expires in {}", span(end - now)))
        }
    }
}

fn span(seconds: u64) -> String {
    let units = [(DAY, "days"), (3600, "hours"), (60, "minutes")];
    let (unit, name) = units.into_iter().find(|it| 2 * it.0 <= seconds).unwrap_or((1, "s"));
    format!("{} {name}", seconds / unit)
}

fn period_of(der: &[u8]) -> Option<(u64, u64)> {
    let (_, certificate) = parse_x509_certificate(der).ok()?;
    let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
    Some((seconds(certificate.validity().not_before), seconds(certificate.validity().not_after)))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, CustomExtension, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn the_period_is_read_in_both_forms_of_a_date_and_with_long_numbers() {
        let mut params = CertificateParams::default();
        (params.not_before, params.not_after) =
            (date_time_ymd(2000, 1, 1), date_time_ymd(2100, 1, 1));
        params.custom_extensions =
            vec![CustomExtension::from_oid_content(&[2, 25, 1 << 60], vec![5, 0])];
        params.serial_number = Some(vec![7; 32].into());
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        assert_eq!(period_of(certificate.der()), Some((946_684_800, 4_102_444_800)));
    }

    #[test]
    fn the_warning_comes_after_automatic_renewals_and_at_most_a_month_early() {
        for (days, quiet_days_left, warned_days_left) in [(9, 3, 2), (90, 30, 22), (3650, 31, 29)] {
            let it = Validity { name: "it".into(), start: 0, end: days * DAY };
            assert_eq!(it.warning((days - quiet_days_left) * DAY), None);
            let expected = format!("it expires in {warned_days_left} days");
            assert_eq!(it.warning((days - warned_days_left) * DAY), Some(expected));
            assert!(it.warning(days * DAY + 5).unwrap().contains("has expired 5 s ago"));
        }
    }
}
