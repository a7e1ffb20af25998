//! Finds the earlier entries that a pass can build on. It loads only the pages that the pass needs.

use std::collections::VecDeque;
use std::sync::Arc;

use backup_format::{ChunkId, Manifest, Page, Range, RangeEntry};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::inventory::Inventory;
use crate::ranges::read_page;
use crate::target::Target;
use crate::{Error, Observer};

/// Two pages for each partition in progress, at the highest default concurrency.
const CACHED_PAGES_MAX: usize = 128;

type CachedPage = Arc<OnceCell<Vec<RangeEntry>>>;

pub(super) struct Bases {
    target: Target,
    /// The best base comes last.
    manifests: Vec<Arc<Manifest>>,
    pub inventory: Inventory,
    pages: Mutex<VecDeque<(ChunkId, CachedPage)>>,
}

impl Bases {
    pub(super) async fn new(target: &Target, manifests: Vec<Arc<Manifest>>) -> Result<Self, Error> {
        Ok(Self {
            target: target.clone(),
            manifests,
            inventory: Inventory::of(target).await?,
            pages: Mutex::default(),
        })
    }

    /// Returns the best entry that covers `range`. Its chunks may be damaged.
    pub(super) async fn covering(
        &self,
        range: Range,
        observer: &dyn Observer,
    ) -> Result<Option<RangeEntry>, Error> {
        for manifest in self.manifests.iter().rev() {
            let found = match manifest.page_for(range) {
                Some(page) => RangeEntry::covering(
                    self.cached(page).get_or_try_init(|| self.load(page, observer)).await?,
                    range,
                )
                .cloned(),
                None => RangeEntry::covering(&manifest.ranges, range).cloned(),
            };
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    async fn load(&self, page: &Page, observer: &dyn Observer) -> Result<Vec<RangeEntry>, Error> {
        let entries = read_page(&self.target, page.clone()).await?;
        Ok(entries
            .inspect_err(|damage| observer.note(&format!("{damage}; rewriting its ranges")))
            .unwrap_or_default())
    }

    fn cached(&self, page: &Page) -> CachedPage {
        let mut pages = self.pages.lock();
        let index = pages.iter().position(|(id, _)| *id == page.chunk.id);
        let cached = index.and_then(|it| pages.remove(it)).map(|(_, it)| it).unwrap_or_default();
        pages.truncate(CACHED_PAGES_MAX - 1);
        pages.push_front((page.chunk.id, Arc::clone(&cached)));
        cached
    }
}
