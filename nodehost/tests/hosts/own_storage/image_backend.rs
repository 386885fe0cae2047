//! A [`LogBackend`] that keeps a sorted map in memory, and replaces one file by an image of it on each flush.

use longboat::bytes::{Buf, BufMut};
use longboat::{FileSystem, LogBackend};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

const IMAGE: &str = "image";
const IMAGE_NEXT: &str = "image.next";

pub(crate) struct ImageBackend {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    rows: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
}

fn take_field(image: &mut &[u8]) -> io::Result<Vec<u8>> {
    let length = image.try_get_u32_le()? as usize;
    Ok(image.split_off(..length).ok_or(io::ErrorKind::InvalidData)?.to_vec())
}

impl ImageBackend {
    pub(crate) fn open(fs: Arc<dyn FileSystem>, dir: PathBuf) -> io::Result<Self> {
        fs.create_dir_all(&dir)?;
        fs.sync_dir(dir.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
        let mut rows = BTreeMap::new();
        if fs.exists(&dir.join(IMAGE))? {
            let file = fs.open(&dir.join(IMAGE))?;
            let mut bytes = vec![0; file.size()? as usize];
            file.read_exact_at(&mut bytes, 0)?;
            let mut image = &bytes[..];
            while !image.is_empty() {
                rows.insert(take_field(&mut image)?, take_field(&mut image)?);
            }
        }
        Ok(Self { fs, dir, rows: Mutex::new(rows) })
    }
}

impl LogBackend for ImageBackend {
    fn write(&self, batch: &[(&[u8], Option<&[u8]>)]) -> io::Result<()> {
        let mut rows = self.rows.lock().unwrap();
        for &(key, value) in batch {
            match value {
                Some(value) => rows.insert(key.to_vec(), value.to_vec()),
                None => rows.remove(key),
            };
        }
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        // Held to the end, so that concurrent flushes do not share the temporary file.
        let rows = self.rows.lock().unwrap();
        let mut image = Vec::new();
        for field in rows.iter().flat_map(|(key, value)| [key, value]) {
            image.put_u32_le(field.len() as u32);
            image.put_slice(field);
        }
        let next = self.dir.join(IMAGE_NEXT);
        if self.fs.exists(&next)? {
            self.fs.remove_file(&next)?;
        }
        let mut file = self.fs.create(&next)?;
        file.write_all_at(&image, 0)?;
        file.sync()?;
        self.fs.rename(&next, &self.dir.join(IMAGE))?;
        self.fs.sync_dir(&self.dir)
    }

    fn floor(&self, key: &[u8]) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        let rows = self.rows.lock().unwrap();
        Ok(rows.range(..=key.to_vec()).next_back().map(|(key, value)| (key.clone(), value.clone())))
    }

    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        self.rows.lock().unwrap().range(from.to_vec()..).all(|(key, value)| visit(key, value));
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        self.rows.lock().unwrap().iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }
}
