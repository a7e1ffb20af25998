//! Formats sizes for display.

/// Formats a byte count with a binary unit, rounded to `decimals` places, such as `1.50 MiB`.
/// A count below 1 KiB has no decimals.
#[must_use]
pub fn format_bytes(count: u64, decimals: usize) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let Some(unit) = (count.max(1).ilog2() / 10).checked_sub(1) else {
        return format!("{count} B");
    };

    let unit_bytes = 1024_u64.pow(unit + 1);
    let amount = count as f64 / unit_bytes as f64;
    format!("{amount:.decimals$} {}", UNITS[unit as usize])
}
