//! Writes a database file in the format of bbolt, etcd's storage engine: sorted buckets as B+ trees.
//!
//! The meta pages at the start of the file refer to later pages, so a first pass computes the layout and
//! a second pass streams the pages. Key-value pairs are generated in both passes, so the file is never
//! held in memory.
//!
//! Pages are 4 KiB, with overflow pages for large items, and integers are little-endian. Pages 0 and 1
//! are meta pages, page 2 is the empty freelist, and page 3 is the root bucket, which lists the other
//! buckets. Each page element stores the offset of its key relative to itself.

use std::io::{self, Write};

const PAGE_BYTES: usize = 4096;
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREELIST: u16 = 0x10;
/// The leaf element flag for a nested bucket.
const IS_BUCKET: u32 = 1;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const FREELIST_PAGE: u64 = 2;
const ROOT_PAGE: u64 = 3;

/// A bbolt bucket whose key-value pairs are generated on demand by position, in key order.
pub(super) struct Bucket {
    pub(super) name: &'static str,
    pub(super) items: usize,
    /// Returns the key and value at a position in the bucket.
    pub(super) item: Box<dyn Fn(usize) -> (Vec<u8>, Vec<u8>) + Send>,
}

/// The page layout of a database file.
pub(super) struct DatabaseFileLayout {
    trees: Vec<BucketTree>,
    pages: u64,
}

/// The B+ tree of one bucket. `levels[0]` holds the leaves and the last level holds only the root.
struct BucketTree {
    levels: Vec<Vec<TreeNode>>,
}

/// A tree node: one page plus its overflow pages.
struct TreeNode {
    page: u64,
    pages: usize,
    /// The position of this B+ tree node's first key-value pair or, for a branch, of its first child in
    /// the level below.
    first: usize,
    key: Vec<u8>,
}

/// Groups `count` elements into B+ tree nodes. `page` is the next free page number and is advanced.
/// `key_and_size` returns the key and encoded size of the element at an index.
fn pack_into_tree_nodes(
    count: usize,
    page: &mut u64,
    key_and_size: impl Fn(usize) -> (Vec<u8>, usize),
) -> Vec<TreeNode> {
    let mut nodes: Vec<TreeNode> = Vec::new();
    let mut used = 0;
    let mut close = |nodes: &mut Vec<TreeNode>, used: usize| {
        if let Some(node) = nodes.last_mut() {
            node.pages = used.div_ceil(PAGE_BYTES);
            *page += node.pages as u64;
        }
        *page
    };

    for i in 0..count {
        let (key, size) = key_and_size(i);
        if used == 0 || used + size > PAGE_BYTES {
            let page = close(&mut nodes, used);
            nodes.push(TreeNode { page, pages: 0, first: i, key });
            used = HEADER_BYTES;
        }
        used += size;
    }

    if nodes.is_empty() {
        let page = close(&mut nodes, 0);
        nodes.push(TreeNode { page, pages: 0, first: 0, key: Vec::new() });
        used = HEADER_BYTES;
    }
    close(&mut nodes, used);
    nodes
}

impl BucketTree {
    fn new(bucket: &Bucket, page: &mut u64) -> Self {
        let leaves = pack_into_tree_nodes(bucket.items, page, |i| {
            let (key, value) = (bucket.item)(i);
            let size = ELEMENT_BYTES + key.len() + value.len();
            (key, size)
        });

        let mut levels = vec![leaves];
        while let Some(below) = levels.last().filter(|level| level.len() > 1) {
            let branches = pack_into_tree_nodes(below.len(), page, |i| {
                let key = below[i].key.clone();
                let size = ELEMENT_BYTES + key.len();
                (key, size)
            });
            levels.push(branches);
        }
        Self { levels }
    }

    fn root_page_id(&self) -> u64 {
        self.levels.last().and_then(|level| level.first()).map_or(0, |node| node.page)
    }

    fn write(&self, bucket: &Bucket, out: &mut impl Write) -> io::Result<()> {
        for (height, level) in self.levels.iter().enumerate() {
            let children = match height {
                0 => bucket.items,
                _ => self.levels[height - 1].len(),
            };
            for (i, node) in level.iter().enumerate() {
                let end = level.get(i + 1).map_or(children, |next| next.first);
                let elements = (node.first..end).map(|child| match height {
                    0 => {
                        let (key, value) = (bucket.item)(child);
                        PageElement::Item { flags: 0, key, value }
                    }
                    _ => {
                        let child = &self.levels[height - 1][child];
                        PageElement::Child { page: child.page, key: child.key.clone() }
                    }
                });
                let kind = if height == 0 { LEAF } else { BRANCH };
                out.write_all(&encode_page(node.page, node.pages, kind, elements.collect()))?;
            }
        }
        Ok(())
    }
}

enum PageElement {
    Item { flags: u32, key: Vec<u8>, value: Vec<u8> },
    Child { page: u64, key: Vec<u8> },
}

fn encode_page_header(page: u64, pages: usize, kind: u16, count: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(pages * PAGE_BYTES);
    bytes.extend_from_slice(&page.to_le_bytes());
    bytes.extend_from_slice(&kind.to_le_bytes());
    // A page holds at most 255 elements, so the element count fits in a `u16`.
    bytes.extend_from_slice(&(count as u16).to_le_bytes());
    bytes.extend_from_slice(&(pages as u32 - 1).to_le_bytes());
    bytes
}

fn encode_page(page: u64, pages: usize, kind: u16, elements: Vec<PageElement>) -> Vec<u8> {
    let mut bytes = encode_page_header(page, pages, kind, elements.len());
    let mut data = Vec::new();
    for (i, element) in elements.iter().enumerate() {
        let position = ((elements.len() - i) * ELEMENT_BYTES + data.len()) as u32;
        match element {
            PageElement::Item { flags, key, value } => {
                for number in [*flags, position, key.len() as u32, value.len() as u32] {
                    bytes.extend_from_slice(&number.to_le_bytes());
                }
                data.extend_from_slice(key);
                data.extend_from_slice(value);
            }
            PageElement::Child { page, key } => {
                bytes.extend_from_slice(&position.to_le_bytes());
                bytes.extend_from_slice(&(key.len() as u32).to_le_bytes());
                bytes.extend_from_slice(&page.to_le_bytes());
                data.extend_from_slice(key);
            }
        }
    }

    bytes.extend_from_slice(&data);
    bytes.resize(pages * PAGE_BYTES, 0);
    bytes
}

/// Returns the FNV-1a checksum used in meta pages.
fn checksum(bytes: &[u8]) -> u64 {
    let step = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01B3);
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, step)
}

impl DatabaseFileLayout {
    /// Computes the page layout for `buckets`.
    pub(super) fn new(buckets: &[Bucket]) -> Self {
        let mut pages = ROOT_PAGE + 1;
        let trees = buckets.iter().map(|bucket| BucketTree::new(bucket, &mut pages)).collect();
        Self { trees, pages }
    }

    /// Returns the file size in bytes.
    pub(super) fn size(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Writes the file. `buckets` must be the ones passed to [`Self::new`].
    pub(super) fn write(&self, buckets: &[Bucket], out: &mut impl Write) -> io::Result<()> {
        for number in 0..2 {
            out.write_all(&self.encode_meta_page(number))?;
        }
        out.write_all(&encode_page(FREELIST_PAGE, 1, FREELIST, Vec::new()))?;

        let roots = buckets.iter().zip(&self.trees).map(|(bucket, tree)| {
            let mut value = tree.root_page_id().to_le_bytes().to_vec();
            // The bucket's sequence number, which etcd does not use.
            value.extend_from_slice(&0_u64.to_le_bytes());
            PageElement::Item { flags: IS_BUCKET, key: bucket.name.as_bytes().to_vec(), value }
        });
        out.write_all(&encode_page(ROOT_PAGE, 1, LEAF, roots.collect()))?;

        for (bucket, tree) in buckets.iter().zip(&self.trees) {
            tree.write(bucket, out)?;
        }
        Ok(())
    }

    fn encode_meta_page(&self, number: u64) -> Vec<u8> {
        let mut bytes = encode_page_header(number, 1, META, 0);
        for field in [MAGIC, VERSION, PAGE_BYTES as u32, 0] {
            bytes.extend_from_slice(&field.to_le_bytes());
        }
        // Root page, root sequence, freelist page, high-water mark and transaction ID.
        for field in [ROOT_PAGE, 0, FREELIST_PAGE, self.pages, number] {
            bytes.extend_from_slice(&field.to_le_bytes());
        }

        let sum = checksum(&bytes[HEADER_BYTES..]);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes.resize(PAGE_BYTES, 0);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_little_endian(bytes: &[u8], offset: usize, length: usize) -> usize {
        bytes[offset..offset + length]
            .iter()
            .rev()
            .fold(0, |sum, byte| sum << 8 | usize::from(*byte))
    }

    /// Reads a bucket by walking its pages from the root, as bbolt does.
    fn read_bucket_items(file: &[u8], page: usize, into: &mut Vec<(Vec<u8>, Vec<u8>)>) {
        let start = page * PAGE_BYTES;
        assert_eq!(read_little_endian(file, start, 8), page);
        let (kind, count) =
            (read_little_endian(file, start + 8, 2), read_little_endian(file, start + 10, 2));
        for i in 0..count {
            let element = start + HEADER_BYTES + i * ELEMENT_BYTES;
            let field = |index: usize| read_little_endian(file, element + index * 4, 4);
            if kind == usize::from(BRANCH) {
                let key = file[element + field(0)..][..field(1)].to_vec();
                let before = into.len();
                read_bucket_items(file, read_little_endian(file, element + 8, 8), into);
                assert_eq!(into[before].0, key, "a branch key must equal its child's first key");
            } else {
                let key = element + field(1);
                let value = key + field(2);
                into.push((file[key..value].to_vec(), file[value..value + field(3)].to_vec()));
            }
        }
    }

    fn sample_bucket(items: usize, bytes: fn(usize) -> usize) -> Bucket {
        let item = move |i: usize| (i.to_be_bytes().to_vec(), vec![i as u8; bytes(i)]);
        Bucket { name: "key", items, item: Box::new(item) }
    }

    #[test]
    fn all_items_are_reachable_from_the_root() {
        for items in [0, 1, 7, 60_000] {
            let sizes: fn(usize) -> usize =
                |i| if i.is_multiple_of(5_000) { 3 * PAGE_BYTES } else { i % 300 };
            let buckets =
                [sample_bucket(items, sizes), Bucket { name: "other", ..sample_bucket(3, |_| 1) }];
            let file = DatabaseFileLayout::new(&buckets);
            let mut bytes = Vec::new();
            file.write(&buckets, &mut bytes).unwrap();
            assert_eq!(bytes.len() as u64, file.size());
            let mut roots = Vec::new();
            read_bucket_items(&bytes, ROOT_PAGE as usize, &mut roots);
            for ((name, root), bucket) in roots.iter().zip(&buckets) {
                assert_eq!(name, bucket.name.as_bytes());
                let mut found = Vec::new();
                read_bucket_items(&bytes, read_little_endian(root, 0, 8), &mut found);
                let expected: Vec<_> = (0..bucket.items).map(|i| (bucket.item)(i)).collect();
                assert!(found == expected, "{items} items");
            }
        }
    }
}
