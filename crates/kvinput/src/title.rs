//! Recognizes a spreadsheet's title row that also holds a date, such as `Price list,,31.12.2026`.

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

/// Whether a row has a date, and otherwise only one text, apart from labels, a year and a time of day.
pub(crate) fn is_dated_title(fields: &[Vec<u8>]) -> bool {
    let cells = fields.iter().map(|it| String::from_utf8_lossy(it).trim().to_lowercase());
    let (dates, others): (Vec<_>, Vec<_>) =
        cells.filter(|it| !it.is_empty()).partition(|it| has_date(it));
    let is_label = |cell: &str| {
        cell.ends_with(':')
            || cell
                .split_once(':')
                .is_some_and(|(hour, rest)| hour.parse::<u8>().is_ok() || rest.starts_with(' '))
            || ["date", "exported", "generated", "created", "updated", "as of"]
                .iter()
                .any(|it| cell.starts_with(it))
    };
    !dates.is_empty() && others.iter().filter(|it| !is_label(it) && !is_year(it)).count() <= 1
}

fn has_date(cell: &str) -> bool {
    let is_month = |word: &str| word.len() >= 3 && MONTHS.iter().any(|it| it.starts_with(word));
    let has_month = cell.split(|it: char| !it.is_alphabetic()).any(is_month);
    (has_month && cell.contains(|it: char| it.is_ascii_digit()))
        || cell.split(|it: char| !it.is_ascii_digit() && !"-/.".contains(it)).any(is_numeric_date)
}

fn is_numeric_date(word: &str) -> bool {
    let is_day_or_month = |part: &str| part.parse::<u8>().is_ok_and(|it| (1..=31).contains(&it));
    match word.trim_matches(['-', '.']).split(['-', '/', '.']).collect::<Vec<_>>()[..] {
        [year, month, day] if is_year(year) => is_day_or_month(month) && is_day_or_month(day),
        [first, second, year] => {
            is_day_or_month(first) && is_day_or_month(second) && (is_year(year) || year.len() == 2)
        }
        [year, month] => is_year(year) && month.len() == 2 && word.contains('-'),
        _ => false,
    }
}

fn is_year(text: &str) -> bool {
    text.parse::<u16>().is_ok_and(|it| (1970..2200).contains(&it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_date_beside_a_title_is_told_from_data() {
        let is_title = |row: &str| {
            is_dated_title(&row.split(',').map(|it| it.as_bytes().to_vec()).collect::<Vec<_>>())
        };
        for row in [
            "Keys,2026-12-31",
            "Keys,,31.12.2026,22:00",
            "Keys,Date:,12/31/26",
            "Keys, December 31, 2026",
            "31-Dec-26,Keys",
            "Keys,as of 2026-12-31T22:00:00Z",
        ] {
            assert!(is_title(row), "{row}");
        }
        for row in [
            "a,1",
            "host,10.1.2.3",
            "version,1.2.3",
            "a,2026",
            "a,b,2026-12-31",
            "name,May",
            "user:1,alice,2026-01-05",
        ] {
            assert!(!is_title(row), "{row}");
        }
    }
}
