//! The tantivy index of a full segment, which finds the blocks that have a term.
//!
//! It is [built](term_files) once, without threads, and never merged.
//!
//! The same archive has the segment's [row lists](row_lists). Release 0.3.0 and earlier ones
//! neither write nor read them, and an index is complete without them.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tantivy::directory::RamDirectory;
use tantivy::schema::IndexRecordOption;
use tantivy::{Directory, DocSet, HasLen, Index, InvertedIndexReader, SegmentReader, TERMINATED};

use super::archive::{self, Archive};
use super::block_terms::{BlockTerms, Rows};
use super::encoding::damaged;
use super::row_lists;
use super::term_files::{self, DOCUMENTS_PER_BLOCK, FIELD, INDEXED_BITS, indexed_part};
use crate::observability::logging::query::text::Term;

/// The archive's file with the headers of the blocks.
const HEADERS_FILE: &str = "headers";
/// The archive's file with the row lists. Another encoding of them needs another name.
const ROWS_FILE: &str = "rows";
/// The row lists may take the place of the document store, and a sixth of tantivy's files more.
const ROWS_SHARE: usize = 6;

pub(super) struct TermIndex {
    archive: Archive,
    /// Opened by the first search. `None` if that failed.
    reader: OnceLock<Option<Arc<InvertedIndexReader>>>,
    is_damaged: AtomicBool,
}

impl TermIndex {
    /// Indexes the terms of each block, and stores the index at `path` together with `headers`.
    /// `entries` has the number of rows in each block.
    pub(super) fn create(
        path: &Path,
        blocks: &[Arc<BlockTerms>],
        entries: &[u32],
        headers: &[u8],
    ) -> io::Result<Self> {
        let directory = RamDirectory::create();
        let index = term_files::build(directory.clone(), blocks).map_err(io::Error::other)?;

        let growth_bytes = directory.total_mem_usage() / ROWS_SHARE;
        let freed_bytes = term_files::empty_document_store(&index).map_err(io::Error::other)?;
        let rows = row_lists::encode(blocks, entries, freed_bytes + growth_bytes);

        let mut names = index.directory().list_managed_files();
        names.insert(PathBuf::from("meta.json"));
        let mut contents = Vec::new();
        for name in names {
            let content = directory.open_read(&name).map_err(io::Error::other)?.read_bytes()?;
            contents.push((name.display().to_string(), content));
        }

        let mut files = vec![(HEADERS_FILE.to_owned(), headers), (ROWS_FILE.to_owned(), &rows)];
        files.extend(contents.iter().map(|(name, content)| (name.clone(), content.as_slice())));
        archive::write(path, &files)?;
        Self::open(path).map(|(index, _)| index)
    }

    /// Also returns the headers.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Vec<u8>)> {
        let archive = Archive::open(path)?;
        let headers = archive.atomic_read(Path::new(HEADERS_FILE)).map_err(|_| damaged())?;
        Ok((Self { archive, reader: OnceLock::new(), is_damaged: AtomicBool::new(false) }, headers))
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.archive.disk_bytes
    }

    /// Whether a search failed to read the index, which must then be rebuilt.
    pub(super) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    /// Returns for each of the segment's `blocks` whether it has a term, or `None` if the index is damaged.
    pub(super) fn blocks_with(&self, term: Term, blocks: usize) -> Option<Vec<Rows>> {
        let found = self.look_up(term, blocks);
        self.is_damaged.fetch_or(found.is_none(), Ordering::Relaxed);
        found
    }

    /// Returns for each block the rows that may have a term, or `None` if the index is damaged.
    /// `entries` has the number of rows in each block.
    pub(super) fn rows_with(&self, term: Term, entries: &[u32]) -> Option<Vec<Rows>> {
        let mut selected = self.blocks_with(term, entries.len())?;
        if let Ok(file) = self.archive.open_read(Path::new(ROWS_FILE))
            && !selected.iter().all(Rows::is_empty)
        {
            let read = |range: Range<usize>| {
                if range.start > range.end || range.end > file.len() {
                    return Err(damaged());
                }
                Ok(file.read_bytes_slice(range)?.to_vec())
            };
            if row_lists::narrow(&mut selected, term, entries, &read).is_err() {
                self.is_damaged.store(true, Ordering::Relaxed);
                return None;
            }
        }
        Some(selected)
    }

    fn look_up(&self, term: Term, blocks: usize) -> Option<Vec<Rows>> {
        let reader = self.reader.get_or_init(|| open_reader(self.archive.clone())).as_ref()?;
        let indexed = tantivy::Term::from_field_u64(FIELD, indexed_part(term));

        let mut selected = vec![Rows::NONE; blocks];
        if let Some(mut documents) =
            reader.read_postings(&indexed, IndexRecordOption::Basic).ok()?
        {
            while documents.doc() != TERMINATED {
                if documents.doc() % DOCUMENTS_PER_BLOCK == term >> INDEXED_BITS {
                    let block = documents.doc() / DOCUMENTS_PER_BLOCK;
                    *selected.get_mut(block as usize)? = Rows::All;
                }
                documents.advance();
            }
        }
        Some(selected)
    }
}

fn open_reader(archive: Archive) -> Option<Arc<InvertedIndexReader>> {
    let segments = Index::open(archive).ok()?.searchable_segments().ok()?;
    SegmentReader::open(segments.first()?).ok()?.inverted_index(FIELD).ok()
}
