//! The page's static files.

/// A static file that the page needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Asset {
    /// File name, relative to the page.
    pub name: &'static str,
    pub text: &'static str,
    /// Hash of `text`.
    version: u64,
}

/// The style sheet.
pub const STYLE: Asset = Asset::new("style.css", include_str!("style.css"));
/// The script that refreshes the page.
pub const SCRIPT: Asset = Asset::new("script.js", include_str!("script.js"));

impl Asset {
    /// The version is the FNV-1a hash of the text. It only has to change when the text changes.
    const fn new(name: &'static str, text: &'static str) -> Self {
        const BASIS: u64 = 0xcbf2_9ce4_8422_2325;
        const PRIME: u64 = 0x0100_0000_01b3;
        let (bytes, mut version, mut index) = (text.as_bytes(), BASIS, 0);
        while index < bytes.len() {
            version = (version ^ bytes[index] as u64).wrapping_mul(PRIME);
            index += 1;
        }
        Self { name, text, version }
    }

    /// Returns the version that the page passes in the `v` parameter. A response for this version
    /// may be cached forever.
    #[must_use]
    pub fn version(&self) -> String {
        format!("{:016x}", self.version)
    }

    /// Returns the relative URL, including the version.
    pub(crate) fn link(&self) -> String {
        format!("{}?v={}", self.name, self.version())
    }
}
