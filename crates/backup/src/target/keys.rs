//! Sets up the encryption of a target, and manages its key slots.
//!
//! A key is checked when the target is opened. So a later failure to decrypt a file is damage, and never a wrong key.

use std::path::Path;

use backup_format::encryption::{
    Cipher, KEYS, LEGACY_LOCK, OperatorKey, ROOT, is_key_id, slot_path,
};
use backup_format::layout::{CHANGES, CHUNKS, MANIFESTS};
use kvapi::ErrorKind;
use serde::Serialize;

use super::{Atomicity, Store, Target};
use crate::Error;

/// A key that opens a target.
#[derive(Debug, Serialize)]
pub struct KeySlot {
    pub id: String,
    /// The modification time of the slot.
    pub added_ms: u64,
}

impl Target {
    /// Encrypts a target that has no backups. Returns false if it is already encrypted with this key.
    pub async fn init(location: &Path, key: &OperatorKey) -> Result<bool, Error> {
        let store = Store::open_or_create(location)?;
        let mut is_new = !store.is_encrypted().await?;
        if is_new {
            if store.has_backups("").await? {
                return Err(Error::conflict(format!(
                    "{store} already has backups that are not encrypted"
                ))
                .with_hint("use a new directory or prefix"));
            }
            let path = slot_path(&key.id());
            is_new =
                store.create(&path, key.seal(&Cipher::generate()), Atomicity::BestEffort).await?;
            if store.slots().await?.len() > 1 {
                store.delete_all(vec![path]).await?;
                return Err(Error::conflict(format!(
                    "another `kvctl backup init` is running in {store}"
                )));
            }
        }
        let target = Self::unlock(store, Some(key)).await?;
        let (path, lock) = LEGACY_LOCK;
        target.store.write(path, lock.into()).await.map(|()| is_new)
    }

    pub(super) async fn unlock(store: Store, key: Option<&OperatorKey>) -> Result<Self, Error> {
        let cipher = match (store.is_encrypted().await?, key) {
            (false, None) => None,
            (true, Some(key)) => Some(store.master_key(key).await?),
            (false, Some(_)) => {
                return Err(Error::invalid(format!("{store} is not encrypted")).with_hint(
                    "check the location; set up a new one with `kvctl backup init`, or omit --key-file",
                ));
            }
            (true, None) => {
                return Err(Error::new(ErrorKind::Denied, format!("{store} is encrypted"))
                    .with_hint("pass --key-file"));
            }
        };
        Ok(Self { store, cipher, key: key.cloned() })
    }

    /// Fails if the key could not read new files, as after the target was emptied and initialized again.
    pub(crate) async fn check_encryption(&self) -> Result<(), Error> {
        match Self::unlock(self.store.clone(), self.key.as_ref()).await {
            Ok(now) if now.cipher == self.cipher => Ok(()),
            Ok(_) => {
                Err(Error::new(ErrorKind::Denied, format!("{self} has been initialized again"))
                    .with_hint("run the command again"))
            }
            // A directory may return.
            Err(error) if error.kind == ErrorKind::Invalid => Err(Error::other(format!(
                "{self} has lost its key slots: it is empty or not mounted"
            ))),
            Err(error) => Err(error),
        }
    }

    /// Lists the keys, oldest first.
    pub async fn keys(&self) -> Result<Vec<KeySlot>, Error> {
        self.store.slots().await
    }

    /// Lets another key open the target, or repairs that key's slot.
    pub async fn add_key(&self, key: &OperatorKey) -> Result<(), Error> {
        let master = self
            .cipher
            .as_ref()
            .ok_or_else(|| Error::invalid(format!("{self} is not encrypted")))?;
        self.store.write(&slot_path(&key.id()), key.seal(master)).await
    }

    /// Removes a key other than `own`, so that a working key always remains.
    pub async fn remove_key(&self, id: &str, own: &OperatorKey) -> Result<(), Error> {
        if id == own.id() {
            return Err(Error::conflict("the key in --key-file cannot remove itself")
                .with_hint("pass another key; `kvctl backup key add` adds one"));
        }
        if self.keys().await?.iter().all(|it| it.id != id) {
            return Err(Error::new(
                ErrorKind::NotFound,
                format!("{self} has no key with the ID {id:?}"),
            )
            .with_hint("`kvctl backup key ls` lists the IDs"));
        }
        self.store.delete_all(vec![slot_path(id)]).await?;
        if self.keys().await.is_ok_and(|keys| keys.iter().any(|it| it.id == own.id())) {
            return Ok(());
        }
        // Two keys may have removed each other.
        self.add_key(own).await?;
        Err(Error::conflict("another command may have changed the keys at the same time")
            .with_hint("check them with `kvctl backup key ls`"))
    }
}

impl Store {
    /// A target that has lost its key slots is still encrypted.
    async fn is_encrypted(&self) -> Result<bool, Error> {
        Ok(!self.children(ROOT).await?.directories.is_empty()
            && (!self.slots().await?.is_empty() || self.has_backups(ROOT).await?))
    }

    async fn has_backups(&self, root: &str) -> Result<bool, Error> {
        Ok(self
            .children(root)
            .await?
            .directories
            .iter()
            .any(|it| [MANIFESTS, CHUNKS, CHANGES].contains(&it.as_str())))
    }

    async fn slots(&self) -> Result<Vec<KeySlot>, Error> {
        let mut files = self.children(&format!("{ROOT}/{KEYS}")).await?.files;
        files.retain(|it| is_key_id(&it.name));
        files.sort_by_key(|it| it.modified_ms);
        Ok(files.into_iter().map(|it| KeySlot { id: it.name, added_ms: it.modified_ms }).collect())
    }

    async fn master_key(&self, key: &OperatorKey) -> Result<Cipher, Error> {
        let path = slot_path(&key.id());
        if let Some(slot) = self.read(&path).await? {
            return key.open(slot.into()).map_err(|error| {
                Error::other(format!(
                    "the key is right, but its slot {self}/{path} is damaged: {error}"
                ))
                .with_hint("restore that file from a copy, or use another key")
            });
        }
        let ids: Vec<_> = self.slots().await?.into_iter().map(|it| it.id).collect();
        Err(match ids.is_empty() {
            true => Error::other(format!("the key slots in {self}/{ROOT}/{KEYS} are missing"))
                .with_hint("restore that directory from a copy"),
            false => Error::new(
                ErrorKind::Denied,
                format!(
                    "wrong key: the key file has the ID {}, but {self} accepts only {}",
                    key.id(),
                    ids.join(", ")
                ),
            ),
        })
    }
}
