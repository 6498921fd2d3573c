//! Writes tantivy's files for the terms of a segment.
//!
//! Each block is 1,024 documents: the high 10 bits of a term select the document, and only the low
//! 16 bits are indexed. So the dictionary has at most 65,536 entries, however many different words
//! the segment has.
//!
//! The dictionary and the postings have the same bytes as if tantivy had indexed those documents,
//! which is how earlier releases build them.

use std::sync::Arc;

use tantivy::directory::{RamDirectory, TerminatingWrite};
use tantivy::index::SegmentComponent;
use tantivy::postings::InvertedIndexSerializer;
use tantivy::schema::{Field, NumericOptions, Schema};
use tantivy::{Directory, DocId, HasLen, Index, IndexSettings, Segment, TantivyDocument};

use super::block_terms::BlockTerms;
use crate::observability::logging::query::text::Term;

pub(super) const DOCUMENTS_PER_BLOCK: u32 = 1024;
pub(super) const INDEXED_BITS: u32 = 16;
/// The only field of the schema.
pub(super) const FIELD: Field = Field::from_field_id(0);
/// tantivy sizes its hash table by this budget.
const MEMORY_BUDGET_BYTES: usize = 1024 * 1024;

/// Returns the low bits of a term as the high bits of a key. A lookup decodes 4 KB of the dictionary, which
/// would hold four times as many entries if the keys shared a long prefix.
pub(super) fn indexed_part(term: Term) -> u64 {
    u64::from(term) << (u64::BITS - INDEXED_BITS)
}

/// Writes an index of the blocks' terms to `directory`.
///
/// tantivy indexes only empty documents, and the postings are sorted here. Its own indexer looks up
/// each term in a hash table that does not fit the processor's cache, which takes several times as long.
pub(super) fn build(directory: RamDirectory, blocks: &[Arc<BlockTerms>]) -> tantivy::Result<Index> {
    let documents = blocks.len() * DOCUMENTS_PER_BLOCK as usize;
    let index =
        index_documents(directory, (0..documents).map(|_| TantivyDocument::with_capacity(0)))?;

    for segment in index.searchable_segments()? {
        replace_postings(&segment, &sorted_postings(blocks))?;
    }
    Ok(index)
}

fn index_documents(
    directory: RamDirectory,
    documents: impl Iterator<Item = TantivyDocument>,
) -> tantivy::Result<Index> {
    let mut schema = Schema::builder();
    schema.add_u64_field("term", NumericOptions::default().set_indexed());

    let settings =
        IndexSettings { docstore_compress_dedicated_thread: false, ..Default::default() };
    let builder = Index::builder().schema(schema.build()).settings(settings);
    let mut writer = builder.single_segment_index_writer(directory, MEMORY_BUDGET_BYTES)?;

    for document in documents {
        writer.add_document(document)?;
    }
    writer.finalize()
}

/// A key and a document that has it. They are one number, because numbers are sorted fastest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Posting(u64);

impl Posting {
    fn new(term: Term, block: u32) -> Self {
        let document = block * DOCUMENTS_PER_BLOCK + (term >> INDEXED_BITS);
        Self(indexed_part(term) | u64::from(document))
    }

    fn key(self) -> u64 {
        self.0 & !u64::from(DocId::MAX)
    }

    fn document(self) -> DocId {
        self.0 as DocId
    }
}

fn sorted_postings(blocks: &[Arc<BlockTerms>]) -> Vec<Posting> {
    let mut postings = Vec::with_capacity(blocks.iter().map(|block| block.terms.len()).sum());
    for (block, number) in blocks.iter().zip(0..) {
        postings.extend(block.terms.iter().map(|term| Posting::new(*term, number)));
    }
    postings.sort_unstable();
    postings
}

fn replace_postings(segment: &Segment, postings: &[Posting]) -> tantivy::Result<()> {
    // Without postings, tantivy's files have no section for the field.
    if postings.is_empty() {
        return Ok(());
    }

    for component in
        [SegmentComponent::Terms, SegmentComponent::Postings, SegmentComponent::Positions]
    {
        delete(segment, component)?;
    }

    let mut files = InvertedIndexSerializer::open(segment)?;
    let mut field = files.new_field(FIELD, postings.len() as u64, None)?;
    for list in postings.chunk_by(|one, next| one.key() == next.key()) {
        field.new_term_without_freq(&list[0].key().to_be_bytes())?;
        for posting in list {
            field.write_doc(posting.document(), 0, &[]);
        }
        field.close_term()?;
    }

    field.close()?;
    Ok(files.close()?)
}

/// Empties tantivy's document store, and returns its former size. The store has a few bytes for each
/// document, although no field is stored. A reader needs the file, but never reads its content.
pub(super) fn empty_document_store(index: &Index) -> tantivy::Result<usize> {
    let mut bytes = 0;
    for segment in index.searchable_segments()? {
        bytes += segment.open_read(SegmentComponent::Store)?.len();
        delete(&segment, SegmentComponent::Store)?;
        segment.open_write(SegmentComponent::Store)?.terminate()?;
    }
    Ok(bytes)
}

fn delete(segment: &Segment, component: SegmentComponent) -> std::io::Result<()> {
    let path = segment.relative_path(component);
    segment.index().directory().delete(&path).map_err(std::io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    fn documents_of(block: &BlockTerms) -> Vec<TantivyDocument> {
        let mut documents = vec![TantivyDocument::new(); DOCUMENTS_PER_BLOCK as usize];
        for term in &block.terms {
            documents[(term >> INDEXED_BITS) as usize].add_u64(FIELD, indexed_part(*term));
        }
        documents
    }

    /// Returns the content of the index's files by their extension, because their names are random.
    fn contents(index: &Index) -> BTreeMap<String, Vec<u8>> {
        let mut contents = BTreeMap::new();
        for path in index.directory().list_managed_files() {
            let extension = path.extension().unwrap().display().to_string();
            if extension != "json" {
                let bytes = index.directory().open_read(&path).unwrap().read_bytes().unwrap();
                contents.insert(extension, bytes.to_vec());
            }
        }
        contents
    }

    #[test]
    fn the_files_are_those_that_tantivy_writes_for_the_same_documents() {
        let mut random = StdRng::seed_from_u64(82);

        for term_counts in [&[][..], &[0], &[1], &[3000, 0, 1, 3000]] {
            let blocks = Vec::from_iter(term_counts.iter().map(|count| {
                // Half of the terms share four keys, whose postings fill several of tantivy's blocks.
                let masks = [(1 << 26) - 1, (1023 << INDEXED_BITS) | 3].into_iter().cycle();
                let terms = masks.take(*count).map(|mask| random.random::<Term>() & mask);
                let mut block = BlockTerms::default();
                block.terms = Vec::from_iter(BTreeSet::from_iter(terms));
                Arc::new(block)
            }));

            let documents = blocks.iter().flat_map(|block| documents_of(block));
            let expected = contents(&index_documents(RamDirectory::create(), documents).unwrap());
            let actual = contents(&build(RamDirectory::create(), &blocks).unwrap());

            assert!(expected.contains_key("term") && expected.contains_key("idx"));
            assert!(actual == expected, "the files differ for blocks with {term_counts:?} terms");
        }
    }
}
