//! Measures how evenly keys are spread over clusters: how far the counts are from those expected by
//! weight, and how probable a spread this uneven would be if keys were placed at random. Also
//! generates test keys in several typical styles (`KeyFamily`).
//!
//! For tests, reports and charts. Routing does not use this module, so floating point is fine here.

/// How the number of keys of each member (a cluster in the shard map) compares with the number
/// expected from its weight.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    /// The largest ratio of count to expected count (1 or more): the load of the busiest member.
    pub max_over_expected: f64,
    /// The smallest ratio of count to expected count, from 0 to 1.
    pub min_over_expected: f64,
    /// The coefficient of variation: the standard deviation of these ratios, 0 if all are equal.
    pub coefficient_of_variation: f64,
    /// Pearson's chi-square statistic against the expected counts.
    pub chi2: f64,
    /// The p-value: the probability of a chi-square at least this large if keys are placed at
    /// random in proportion to the weights.
    pub p_value: f64,
}

impl Spread {
    /// Compares the counts of the members with their weights. Members of weight 0 are ignored.
    /// `None` if all weights are 0, all counts are 0, or the two lists differ in length.
    ///
    /// ```
    /// let spread = carp::spread::Spread::of(&[30, 10], &[1, 1]).unwrap();
    /// assert_eq!((spread.max_over_expected, spread.chi2), (1.5, 10.0));
    /// ```
    pub fn of(counts: &[u64], weights: &[u64]) -> Option<Spread> {
        let counts_and_weights: Vec<(f64, f64)> = counts
            .iter()
            .zip(weights)
            .filter(|(_, weight)| 0 < **weight)
            .map(|(count, weight)| (*count as f64, *weight as f64))
            .collect();
        let total_count: f64 = counts_and_weights.iter().map(|(count, _)| count).sum();
        if counts.len() != weights.len() || total_count == 0.0 {
            return None;
        }
        let total_weight: f64 = counts_and_weights.iter().map(|(_, weight)| weight).sum();
        let expected_count = |weight: f64| total_count * weight / total_weight;
        let ratios: Vec<f64> = counts_and_weights
            .iter()
            .map(|(count, weight)| count / expected_count(*weight))
            .collect();
        let chi2 = counts_and_weights
            .iter()
            .map(|(count, weight)| {
                (count - expected_count(*weight)).powi(2) / expected_count(*weight)
            })
            .sum();
        let sum_of_squares = ratios.iter().map(|ratio| (ratio - 1.0).powi(2)).sum::<f64>();
        Some(Spread {
            max_over_expected: ratios.iter().copied().fold(0.0, f64::max),
            min_over_expected: ratios.iter().copied().fold(f64::INFINITY, f64::min),
            coefficient_of_variation: (sum_of_squares / ratios.len() as f64).sqrt(),
            chi2,
            p_value: chi2_p_value(chi2, counts_and_weights.len() as u32 - 1),
        })
    }
}

/// The probability that a random variable with a chi-square distribution is at least `chi2`.
/// Returns 1 if `degrees_of_freedom` is 0.
pub fn chi2_p_value(chi2: f64, degrees_of_freedom: u32) -> f64 {
    if degrees_of_freedom == 0 || chi2 <= 0.0 {
        return 1.0;
    }
    upper_gamma(f64::from(degrees_of_freedom) / 2.0, chi2 / 2.0)
}

/// A typical way to name keys. Keys are generated from a number alone (see [`KeyFamily::key`]), so
/// every run uses the same keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyFamily {
    /// `user:0000001`: a counter in decimal.
    Counter,
    /// `http://www.example.com/shop/17/item-523.html`: a path, as in a URL.
    Url,
    /// 32 random hexadecimal digits, like a digest.
    RandomHex,
    /// `6e789e6a-a1b9-4656-88f3-8f21a2b2d9a0`: a random UUID.
    Uuid,
    /// `grace.hopper17@example.org`: an email address.
    Email,
    /// `sensor/042/2026-03-17T08:15`: names with a long common prefix.
    Timestamped,
    /// A counter in 8 bytes, big-endian.
    Binary,
}

impl KeyFamily {
    /// All families.
    pub const ALL: [KeyFamily; 7] = [
        KeyFamily::Counter,
        KeyFamily::Url,
        KeyFamily::RandomHex,
        KeyFamily::Uuid,
        KeyFamily::Email,
        KeyFamily::Timestamped,
        KeyFamily::Binary,
    ];

    /// The name in reports and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            KeyFamily::Counter => "counter",
            KeyFamily::Url => "url",
            KeyFamily::RandomHex => "random",
            KeyFamily::Uuid => "uuid",
            KeyFamily::Email => "email",
            KeyFamily::Timestamped => "dated",
            KeyFamily::Binary => "binary",
        }
    }

    /// The key with this number. Different numbers below 100,000,000 give different keys.
    pub fn key(self, number: u32) -> Vec<u8> {
        let n = number;
        match self {
            KeyFamily::Counter => format!("user:{n:07}").into_bytes(),
            KeyFamily::Url => {
                format!("http://www.example.com/shop/{}/item-{}.html", n % 97, n / 97).into_bytes()
            }
            KeyFamily::RandomHex => {
                let (high, low) = random_bits(n);
                format!("{high:016x}{low:016x}").into_bytes()
            }
            KeyFamily::Uuid => {
                let (high, low) = random_bits(n);
                let (a, b, c) = (high >> 32, high >> 16 & 0xffff, high & 0xfff);
                // A random UUID has the version digit 4, and its fourth group begins with bits 10.
                let (d, e) = (low >> 48 & 0x3fff | 0x8000, low & 0xffff_ffff_ffff);
                format!("{a:08x}-{b:04x}-4{c:03x}-{d:04x}-{e:012x}").into_bytes()
            }
            KeyFamily::Email => {
                const FIRST_NAMES: [&str; 8] =
                    ["ada", "alan", "barbara", "edsger", "grace", "jim", "leslie", "nancy"];
                const LAST_NAMES: [&str; 8] = [
                    "lovelace", "turing", "liskov", "dijkstra", "hopper", "gray", "lamport",
                    "lynch",
                ];
                const DOMAINS: [&str; 3] = ["example.com", "example.org", "mail.example"];
                let pick = |choices: &'static [&str], number: u32| {
                    choices[number as usize % choices.len()]
                };
                let (first, last) = (pick(&FIRST_NAMES, n), pick(&LAST_NAMES, n / 8));
                format!("{first}.{last}{}@{}", n / 64, pick(&DOMAINS, n / 7)).into_bytes()
            }
            KeyFamily::Timestamped => {
                let (minute, hour, day, month) =
                    (n % 60, n / 60 % 24, n / 1440 % 28, n / 40_320 % 12);
                let sensor = n / 483_840;
                format!(
                    "sensor/{sensor:03}/2026-{:02}-{:02}T{hour:02}:{minute:02}",
                    month + 1,
                    day + 1
                )
                .into_bytes()
            }
            KeyFamily::Binary => u64::from(n).to_be_bytes().to_vec(),
        }
    }
}

/// 128 pseudo-random bits.
fn random_bits(number: u32) -> (u64, u64) {
    (splitmix64(2 * u64::from(number)), splitmix64(2 * u64::from(number) + 1))
}

/// SplitMix64: element `number` of a fixed pseudo-random sequence.
pub fn splitmix64(number: u64) -> u64 {
    let mut x = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

/// The regularized upper incomplete gamma function Q(a, x) for 0 < a, 0 < x. Uses the series if
/// `x < a + 1` and the continued fraction (Lentz's method) otherwise, because each converges
/// quickly in that range.
fn upper_gamma(a: f64, x: f64) -> f64 {
    // Enough for values of `a` up to a few thousand; both loops usually end much earlier.
    const STEPS_MAX: u32 = 10_000;
    let scale = (a * x.ln() - x - ln_gamma(a)).exp();
    if x < a + 1.0 {
        let (mut term, mut sum) = (1.0 / a, 1.0 / a);
        for step in 1..STEPS_MAX {
            term *= x / (a + f64::from(step));
            sum += term;
            if term < sum * f64::EPSILON {
                break;
            }
        }
        return (1.0 - scale * sum).clamp(0.0, 1.0);
    }
    let tiny = f64::MIN_POSITIVE / f64::EPSILON;
    let mut b = x + 1.0 - a;
    let (mut c, mut d) = (1.0 / tiny, 1.0 / b);
    let mut fraction = d;
    for step in 1..STEPS_MAX {
        let step = f64::from(step);
        let factor = -step * (step - a);
        b += 2.0;
        let avoid_zero = |value: f64| if value.abs() < tiny { tiny } else { value };
        d = 1.0 / avoid_zero(factor * d + b);
        c = avoid_zero(b + factor / c);
        fraction *= d * c;
        if (d * c - 1.0).abs() < f64::EPSILON {
            break;
        }
    }
    (scale * fraction).clamp(0.0, 1.0)
}

/// ln(gamma(x)) for 0 < x. Stirling's series is exact to 14 digits only from x = 10 on, so a
/// smaller x is first increased to at least 10, using gamma(x + 1) = x * gamma(x).
fn ln_gamma(x: f64) -> f64 {
    let (mut x, mut shift) = (x, 0.0);
    while x < 10.0 {
        shift += x.ln();
        x += 1.0;
    }
    let inverse_square = 1.0 / (x * x);
    let series = (1.0 / 12.0
        - inverse_square
            * (1.0 / 360.0
                - inverse_square
                    * (1.0 / 1260.0 - inverse_square * (1.0 / 1680.0 - inverse_square / 1188.0))))
        / x;
    (x - 0.5) * x.ln() - x + 0.5 * (2.0 * std::f64::consts::PI).ln() + series - shift
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tail_of_chi_square_agrees_with_printed_tables() {
        // Critical values from statistics tables: (degrees of freedom, chi-square, probability).
        for (degrees, chi2, p) in [
            (1, 3.841, 0.05),
            (1, 6.635, 0.01),
            (2, 5.991, 0.05),
            (5, 11.070, 0.05),
            (10, 23.209, 0.01),
            (30, 43.773, 0.05),
            (63, 92.010, 0.01),
            (100, 77.929, 0.95),
            (100, 149.449, 0.001),
        ] {
            let computed = chi2_p_value(chi2, degrees);
            assert!((computed / p - 1.0).abs() < 2e-3, "{degrees} {chi2}: {computed}, not {p}");
        }
        // For two degrees of freedom there is a closed form. The values lie on both sides of
        // `chi2 = 4`, where `upper_gamma` switches from the series to the continued fraction.
        for chi2 in [0.01f64, 1.0, 3.9, 4.1, 20.0, 200.0] {
            assert!((chi2_p_value(chi2, 2) / (-chi2 / 2.0).exp() - 1.0).abs() < 1e-11, "{chi2}");
        }
        assert_eq!(chi2_p_value(0.0, 5), 1.0);
        assert_eq!(chi2_p_value(5.0, 0), 1.0);
        assert!(chi2_p_value(1e6, 3) < 1e-300);
        assert!(chi2_p_value(0.5, 2000) > 0.999_999);
    }

    #[test]
    fn counts_are_compared_with_the_weights() {
        let even = Spread::of(&[10, 20, 70, 0], &[1, 2, 7, 0]).unwrap();
        assert!(
            (even.max_over_expected - 1.0).abs() < 1e-12
                && (even.min_over_expected - 1.0).abs() < 1e-12
        );
        assert!(
            even.coefficient_of_variation < 1e-12
                && even.chi2 < 1e-12
                && even.p_value > 1.0 - 1e-12
        );
        let uneven = Spread::of(&[100, 0], &[1, 1]).unwrap();
        assert_eq!(
            (uneven.max_over_expected, uneven.min_over_expected, uneven.coefficient_of_variation),
            (2.0, 0.0, 1.0)
        );
        assert!(uneven.p_value < 1e-20);
    }

    #[test]
    fn empty_zero_or_mismatched_inputs_give_none() {
        for (counts, weights) in
            [(&[][..], &[][..]), (&[0, 0], &[1, 1]), (&[5], &[0]), (&[1, 2], &[1])]
        {
            assert_eq!(Spread::of(counts, weights), None);
        }
    }

    #[test]
    fn all_keys_of_a_family_are_distinct() {
        for family in KeyFamily::ALL {
            let mut keys: Vec<Vec<u8>> = (0..600_000).map(|n| family.key(n)).collect();
            keys.sort_unstable();
            assert!(keys.windows(2).all(|pair| pair[0] != pair[1]), "{}", family.name());
        }
    }
}
