//! Compact formatting of traffic figures.

use mesh_core::flow::{Latency, Traffic, Wire};

/// Formats the rate of `calls` over `ms` milliseconds: `0.05/s`, `7.2/s`, `1350/s`.
pub(crate) fn rate(calls: u64, ms: u64) -> String {
    let rate = per_second(calls, ms);
    if rate > 0.0 && rate < 0.005 {
        return "<0.01/s".to_owned();
    }
    let digits = match rate {
        0.0 | 100.0.. => 0,
        1.0.. => 1,
        _ => 2,
    };
    format!("{rate:.digits$}/s")
}

/// Returns the rate per second, over an interval of at least one second.
pub(crate) fn per_second(count: u64, ms: u64) -> f64 {
    count as f64 * 1000.0 / ms.max(1000) as f64
}

/// Formats a percentage. Zero is shown as `-`, so that other values stand out.
pub(crate) fn percent(part: u64, whole: u64) -> String {
    let percent = part as f64 * 100.0 / whole.max(1) as f64;
    match percent {
        0.0 => "-".to_owned(),
        ..0.1 => "<0.1 %".to_owned(),
        ..10.0 => format!("{percent:.1} %"),
        _ => format!("{percent:.0} %"),
    }
}

/// Formats a latency percentile: `0.3 ms`, `12 ms`, `1.5 s`.
pub(crate) fn percentile(latency: &Latency, percent: u8) -> String {
    latency.percentile(percent).map_or_else(|| "-".to_owned(), format_micros)
}

/// Formats a duration given in microseconds.
pub(crate) fn format_micros(us: u64) -> String {
    let ms = us as f64 / 1000.0;
    match ms {
        ..9.95 => format!("{ms:.1} ms"),
        ..999.5 => format!("{ms:.0} ms"),
        _ => format!("{:.1} s", ms / 1000.0),
    }
}

/// Formats a rate in bytes per second: `0 B/s`, `1.2 MB/s`.
pub(crate) fn bytes(bytes: u64, ms: u64) -> String {
    let mut number = per_second(bytes, ms);
    let mut unit = "B/s";
    for larger in ["kB/s", "MB/s", "GB/s"] {
        if number < 999.5 {
            break;
        }
        (number, unit) = (number / 1000.0, larger);
    }
    let digits = usize::from(unit != "B/s" && number < 9.95);
    format!("{number:.digits$} {unit}")
}

/// Formats the transports that the traffic used, for the mTLS column.
pub(crate) fn wires(traffic: &Traffic) -> String {
    let word = |wire: &Wire| match wire {
        Wire::Mtls => "yes",
        Wire::Host => "same host",
        Wire::Outside => "external",
        Wire::Nowhere => "-",
        Wire::Plain => "no",
    };
    let words: Vec<&str> = traffic.wires.keys().map(word).collect();
    if words.is_empty() { "-".to_owned() } else { words.join(", ") }
}

/// Draws `values` as bars scaled to the largest. Adjacent values are summed to fit `width`.
pub(crate) fn sparkline(values: &[f64], width: usize) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let each = values.len().div_ceil(width.max(1)).max(1);
    let sums: Vec<f64> = values.chunks(each).map(|some| some.iter().sum()).collect();
    let highest = sums.iter().copied().fold(0.0, f64::max);
    let bar = |value: &f64| {
        // Any nonzero value gets a taller bar than zero.
        let height = if *value > 0.0 { (value * 7.0 / highest).ceil() as usize } else { 0 };
        BARS.get(height).copied().unwrap_or('█')
    };
    sums.iter().map(bar).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn numbers_are_short_and_distinguishable() {
        let rates = [(0, "0/s"), (3, "0.05/s"), (431, "7.2/s"), (81_000, "1350/s")];
        for (calls, want) in rates {
            assert_eq!(rate(calls, 60_000), want);
        }
        assert_eq!(rate(1, 3_600_000), "<0.01/s");
        let parts = [(0, "-"), (1, "<0.1 %"), (17, "0.2 %"), (950, "9.5 %"), (10_000, "100 %")];
        for (part, want) in parts {
            assert_eq!(percent(part, 10_000), want);
        }
        assert_eq!(percent(0, 0), "-");
        let amounts =
            [(0, "0 B/s"), (999, "999 B/s"), (1_200, "1.2 kB/s"), (45_000_000, "45 MB/s")];
        for (amount, want) in amounts {
            assert_eq!(bytes(amount, 1_000), want);
        }
    }

    #[test]
    fn durations_use_a_suitable_unit() {
        let took = |us: u64| {
            let mut counts = [0; Latency::BUCKETS];
            counts[Latency::bucket(us)] = 1;
            percentile(&Latency::of(&counts), 50)
        };
        assert_eq!(percentile(&Latency::default(), 50), "-");
        assert_eq!([took(100), took(20_000), took(3_000_000)], ["0.1 ms", "25 ms", "3.1 s"]);
    }

    #[test]
    fn bars_scale_with_their_values() {
        assert_eq!(sparkline(&[0.0, 0.1, 35.0, 70.0], 9), "▁▂▅█");
        assert_eq!(sparkline(&[1.0, 1.0, 2.0, 2.0], 2), "▅█");
        assert_eq!(sparkline(&[0.0, 0.0], 9), "▁▁");
        assert_eq!(sparkline(&[], 9), "");
    }

    #[test]
    fn transports_are_summarized() {
        let of = |wires: &[(Wire, u64)]| wires_of(BTreeMap::from_iter(wires.iter().copied()));
        assert_eq!(of(&[]), "-");
        assert_eq!(of(&[(Wire::Mtls, 5)]), "yes");
        assert_eq!(of(&[(Wire::Mtls, 5), (Wire::Host, 1)]), "yes, same host");
    }

    fn wires_of(wires: BTreeMap<Wire, u64>) -> String {
        super::wires(&Traffic { wires, ..Traffic::default() })
    }
}
