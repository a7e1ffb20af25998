//! Formats sizes for display.

/// Formats a byte count with a binary unit, rounded to `decimals` places, such as `1.50 MiB`.
/// A count below 1 KiB has no decimals.
#[must_use]
pub fn format_bytes(count: u64, decimals: usize) -> String {
    let Some((unit, unit_bytes)) = largest_unit(count) else {
        return format!("{count} B");
    };

    let amount = count as f64 / unit_bytes as f64;
    format!("{amount:.decimals$} {unit}")
}

/// Like [`format_bytes`] with one decimal, but never overstates: one byte less than 8 MiB is
/// `7.9 MiB`.
#[must_use]
pub fn format_bytes_rounded_down(count: u64) -> String {
    let Some((unit, unit_bytes)) = largest_unit(count) else {
        return format!("{count} B");
    };

    let tenths = u128::from(count) * 10 / u128::from(unit_bytes);
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}

/// Like [`format_bytes`] with at most three digits, for narrow displays: `1.5 GiB` or `12 GiB`.
#[must_use]
pub fn format_bytes_short(count: u64) -> String {
    let unit_bytes = largest_unit(count).map_or(1, |(_, unit_bytes)| unit_bytes);

    match count as f64 / unit_bytes as f64 {
        ..9.95 => format_bytes(count, 1),
        9.95..999.5 => format_bytes(count, 0),
        _ => format_bytes(1024 * unit_bytes, 1),
    }
}

/// Returns the name and size of the largest unit that `count` reaches, or `None` below 1 KiB.
fn largest_unit(count: u64) -> Option<(&'static str, u64)> {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let index = (count.max(1).ilog2() / 10).checked_sub(1)?;
    Some((UNITS[index as usize], 1024_u64.pow(index + 1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_down_never_overstates_a_size() {
        let sizes = [1023, 1536, (8 << 20) - 1, u64::MAX].map(format_bytes_rounded_down);
        assert_eq!(sizes, ["1023 B", "1.5 KiB", "7.9 MiB", "15.9 EiB"]);
    }
}
