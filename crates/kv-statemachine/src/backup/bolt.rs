//! Reads and writes whole [bbolt](https://github.com/etcd-io/bbolt) databases, as etcd stores them.
//!
//! A database is a list of pages. Each bucket is a B+tree, and one more tree lists the buckets.
//!
//! ```text
//!   page 0, 1   meta     the page size, the root of the list of buckets, the number of pages
//!   page 2 …    nodes    branches and leaves; a large node takes several pages
//!
//!   node     id u64, kind u16, count u16, further pages u32; the elements; their keys and values
//!   element  of a branch: offset u32, key length u32, child's page u64
//!            of a leaf: flags u32, offset u32, key length u32, value length u32
//!   bucket   root page u64, sequence u64; if the root is 0, its only leaf follows
//! ```
//!
//! Numbers are little-endian, and offsets are relative to their element. The reader and the writer
//! keep only the path from a root to one leaf in memory.

use std::io::{self, Read, Seek, SeekFrom, Write};

use bytes::{Buf, BufMut, Bytes};

use super::{BackupError, invalid};

/// The page size of written databases.
const PAGE_BYTES: usize = 4096;
/// The size of a node header, of an element, and of a bucket header.
const HEADER_BYTES: usize = 16;
/// The size of a meta page's content, without its checksum.
const META_BYTES: usize = 56;
const MAGIC: u32 = 0xED0C_DAED;
const FORMAT: u32 = 2;
/// The page number that means "no freelist page". bbolt then rebuilds the freelist when it opens
/// the database.
const NO_FREE_LIST: u64 = u64::MAX;

// Page kinds.
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
/// Flags a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 1;

/// The maximum depth of a tree. A deeper tree is treated as corrupt.
const MAX_DEPTH: usize = 64;

/// The content of a meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    page_bytes: u32,
    /// The root page of the list of buckets.
    root: u64,
    pages: u64,
    /// The transaction id. Of a database's two meta pages, the one with the higher id is current.
    transaction: u64,
}

impl Meta {
    /// The size of the database.
    pub(crate) fn bytes(&self) -> u64 {
        self.pages.saturating_mul(self.page_bytes.into())
    }

    /// Writes both meta pages.
    pub(crate) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        for id in 0..2 {
            let mut page = header(id, META, 0, 1);
            [MAGIC, FORMAT, self.page_bytes, 0]
                .into_iter()
                .for_each(|field| page.put_u32_le(field));
            for number in [self.root, 0, NO_FREE_LIST, self.pages, self.transaction + id] {
                page.put_u64_le(number);
            }
            page.put_u64_le(fnv1a(&page[HEADER_BYTES..]));
            page.resize(PAGE_BYTES, 0);
            out.write_all(&page)?;
        }
        Ok(())
    }

    /// Reads the meta page at an offset. Returns `None` if it is invalid.
    fn read(file: &mut (impl Read + Seek), offset: u64) -> io::Result<Option<Meta>> {
        let mut page = Vec::new();
        file.seek(SeekFrom::Start(offset + HEADER_BYTES as u64))?;
        file.take(META_BYTES as u64 + 8).read_to_end(&mut page)?;

        let Some((mut fields, checksum)) = page.split_at_checked(META_BYTES) else {
            return Ok(None);
        };

        let is_intact = checksum == fnv1a(fields).to_le_bytes();
        let [magic, format, page_bytes, _flags] = [(); 4].map(|()| fields.get_u32_le());
        let [root, _sequence, _free_list, pages, transaction] =
            [(); 5].map(|()| fields.get_u64_le());

        let is_valid = is_intact && (magic, format) == (MAGIC, FORMAT) && page_bytes >= 512;
        Ok(is_valid.then_some(Meta { page_bytes, root, pages, transaction }))
    }
}

/// Reads a database.
pub(crate) struct BoltReader<R> {
    file: R,
    meta: Meta,
    /// The name and the value of each bucket.
    buckets: Vec<(Bytes, Bytes)>,
}

/// Called with each key and value.
type RowVisitor<'a> = dyn FnMut(Bytes, Bytes) -> Result<(), BackupError> + 'a;

/// The state of one tree traversal.
struct Traversal<'a, 'b> {
    visit: &'a mut RowVisitor<'b>,
    last_key: Option<Bytes>,
    /// How many more pages the traversal may read. A valid tree contains each page at most once, so
    /// this limit stops the traversal if a corrupt tree has a cycle.
    pages_left: u64,
}

impl<R: Read + Seek> BoltReader<R> {
    pub(crate) fn open(mut file: R) -> Result<BoltReader<R>, BackupError> {
        let first = Meta::read(&mut file, 0)?;
        let page_bytes = first.map_or(PAGE_BYTES as u64, |meta| meta.page_bytes.into());
        let second = Meta::read(&mut file, page_bytes)?;
        let meta = first.into_iter().chain(second).max_by_key(|meta| meta.transaction);
        let meta = meta.ok_or_else(|| invalid("no valid bbolt meta page"))?;

        let length = file.seek(SeekFrom::End(0))?;
        if length < meta.bytes() {
            return Err(invalid(format!("truncated to {length} of {} bytes", meta.bytes())));
        }

        let mut reader = BoltReader { file, meta, buckets: Vec::new() };
        let mut buckets = Vec::new();
        reader.walk(meta.root, Bytes::new(), &mut |name, value| {
            buckets.push((name, value));
            Ok(())
        })?;
        Ok(BoltReader { buckets, ..reader })
    }

    /// The size of the database.
    pub(crate) fn bytes(&self) -> u64 {
        self.meta.bytes()
    }

    /// The names of the buckets, in order.
    pub(crate) fn bucket_names(&self) -> Vec<String> {
        self.buckets.iter().map(|(name, _)| String::from_utf8_lossy(name).into_owned()).collect()
    }

    pub(crate) fn has_bucket(&self, name: &str) -> bool {
        self.buckets.iter().any(|(found, _)| found == name)
    }

    /// Visits a bucket's rows in key order. A missing bucket is treated as empty.
    pub(crate) fn for_each(
        &mut self,
        bucket: &str,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), BackupError> {
        let Some((_, value)) = self.buckets.iter().find(|(name, _)| name == bucket) else {
            return Ok(());
        };
        let inline = part(value, HEADER_BYTES, value.len());
        let inline = inline.ok_or_else(|| invalid(format!("{bucket} is not a bucket")))?;
        let root = value.clone().get_u64_le();
        self.walk(root, inline, visit)
    }

    /// The value of a key in a small bucket.
    pub(crate) fn get(&mut self, bucket: &str, key: &str) -> Result<Option<Bytes>, BackupError> {
        let mut found = None;
        self.for_each(bucket, &mut |other, value| {
            if other == key {
                found = Some(value);
            }
            Ok(())
        })?;
        Ok(found)
    }

    fn walk(
        &mut self,
        root: u64,
        inline: Bytes,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), BackupError> {
        let mut walk = Traversal { visit, last_key: None, pages_left: self.meta.pages };
        let node = if root == 0 { inline } else { self.read_node(root, &mut walk)? };
        self.walk_node(root, &node, &mut walk, 0)
    }

    fn walk_node(
        &mut self,
        id: u64,
        node: &Bytes,
        walk: &mut Traversal<'_, '_>,
        depth: usize,
    ) -> Result<(), BackupError> {
        let mut header = part(node, 8, HEADER_BYTES).ok_or_else(|| corrupt_page(id))?;

        let kind = header.get_u16_le();
        let count = usize::from(header.get_u16_le());
        if !matches!(kind, BRANCH | LEAF) || depth > MAX_DEPTH {
            return Err(corrupt_page(id));
        }

        for start in (1..=count).map(|number| number * HEADER_BYTES) {
            let mut element =
                part(node, start, start + HEADER_BYTES).ok_or_else(|| corrupt_page(id))?;
            if kind == BRANCH {
                let child = element.slice(8..).get_u64_le();
                let node = self.read_node(child, walk)?;
                self.walk_node(child, &node, walk, depth + 1)?;
                continue;
            }

            let [_flags, offset, key, value] = [(); 4].map(|()| element.get_u32_le() as usize);
            let key_start = start.saturating_add(offset);
            let value_start = key_start.saturating_add(key);
            let key = part(node, key_start, value_start);
            let key = key.filter(|key| walk.last_key.as_ref() < Some(key));
            let value = part(node, value_start, value_start.saturating_add(value));

            let (key, value) = key.zip(value).ok_or_else(|| corrupt_page(id))?;

            walk.last_key = Some(key.clone());
            (walk.visit)(key, value)?;
        }
        Ok(())
    }

    fn read_node(&mut self, id: u64, walk: &mut Traversal<'_, '_>) -> Result<Bytes, BackupError> {
        let Meta { page_bytes, pages: all_pages, .. } = self.meta;
        if id >= all_pages {
            return Err(corrupt_page(id));
        }

        let mut node = vec![0; page_bytes as usize];
        self.file.seek(SeekFrom::Start(id * u64::from(page_bytes)))?;
        self.file.read_exact(&mut node)?;

        let pages = 1 + u64::from((&node[12..]).get_u32_le());
        if (&node[..]).get_u64_le() != id || pages > walk.pages_left.min(all_pages - id) {
            return Err(corrupt_page(id));
        }

        walk.pages_left -= pages;
        node.resize(pages as usize * page_bytes as usize, 0);
        self.file.read_exact(&mut node[page_bytes as usize..])?;
        Ok(node.into())
    }
}

fn part(bytes: &Bytes, start: usize, end: usize) -> Option<Bytes> {
    bytes.get(start..end).map(|part| bytes.slice_ref(part))
}

fn corrupt_page(page: u64) -> BackupError {
    invalid(format!("page {page} is corrupt"))
}

/// Writes all pages of a database except the meta pages, children before their parents.
pub(crate) struct BoltWriter<'a> {
    /// The output. With `None`, the writer only counts the pages.
    out: Option<&'a mut dyn Write>,
    next_page: u64,
    buckets: Vec<Element>,
}

/// An entry in a B+tree node: a key, and what the key maps to.
struct Element(Bytes, ElementContent);

enum ElementContent {
    Value(Bytes),
    /// The root page of a bucket.
    Bucket(u64),
    /// The page of a child node.
    Child(u64),
}

impl Element {
    fn bytes(&self) -> usize {
        let value_bytes = match &self.1 {
            ElementContent::Value(value) => value.len(),
            ElementContent::Bucket(_) => HEADER_BYTES,
            ElementContent::Child(_) => 0,
        };
        HEADER_BYTES + self.0.len() + value_bytes
    }
}

impl<'a> BoltWriter<'a> {
    pub(crate) fn new(out: Option<&'a mut dyn Write>) -> BoltWriter<'a> {
        BoltWriter { out, next_page: 2, buckets: Vec::new() }
    }

    /// Writes a bucket. Buckets must be written in name order, and rows in key order.
    pub(crate) fn bucket(
        &mut self,
        name: &'static str,
        rows: impl IntoIterator<Item = Result<(Bytes, Bytes), BackupError>>,
    ) -> Result<(), BackupError> {
        // The pending elements of each tree level, leaves first.
        let mut levels = vec![Vec::new()];

        for row in rows {
            let (key, value) = row?;
            self.push(&mut levels, 0, Element(key, ElementContent::Value(value)))?;
        }

        let mut level = 0;
        while level + 1 < levels.len() {
            let rest = std::mem::take(&mut levels[level]);
            self.write_child(&mut levels, level, &rest)?;
            level += 1;
        }

        let root = self.write_node(&levels[level])?;
        self.buckets.push(Element(name.into(), ElementContent::Bucket(root)));
        Ok(())
    }

    /// Writes the list of buckets, and returns the content of the meta pages.
    pub(crate) fn finish(mut self) -> io::Result<Meta> {
        let buckets = std::mem::take(&mut self.buckets);
        let root = self.write_node(&buckets)?;
        Ok(Meta { page_bytes: PAGE_BYTES as u32, root, pages: self.next_page, transaction: 0 })
    }

    /// Adds an element to a level of the tree, and writes a node once a page is full.
    ///
    /// Two elements are always held back for the next node, so that no branch ends up with a single
    /// child. bbolt panics when it deletes a key below such a branch.
    fn push(
        &mut self,
        levels: &mut Vec<Vec<Element>>,
        level: usize,
        new: Element,
    ) -> io::Result<()> {
        let elements = &mut levels[level];
        let is_full = elements.len() >= 3 && node_bytes(elements) > PAGE_BYTES;
        elements.push(new);
        if is_full {
            let full: Vec<Element> = elements.drain(..elements.len() - 2).collect();
            self.write_child(levels, level, &full)?;
        }
        Ok(())
    }

    /// Writes a node, and adds it to the level above.
    fn write_child(
        &mut self,
        levels: &mut Vec<Vec<Element>>,
        level: usize,
        elements: &[Element],
    ) -> io::Result<()> {
        let page = self.write_node(elements)?;
        if levels.len() == level + 1 {
            levels.push(Vec::new());
        }
        self.push(levels, level + 1, Element(elements[0].0.clone(), ElementContent::Child(page)))
    }

    /// Writes a node, and returns its page.
    fn write_node(&mut self, elements: &[Element]) -> io::Result<u64> {
        let id = self.next_page;
        let pages = node_bytes(elements).div_ceil(PAGE_BYTES);
        self.next_page += pages as u64;

        let Some(out) = &mut self.out else { return Ok(id) };

        let is_branch = matches!(elements, [Element(_, ElementContent::Child(_)), ..]);
        let mut node = header(id, if is_branch { BRANCH } else { LEAF }, elements.len(), pages);
        node.resize((1 + elements.len()) * HEADER_BYTES, 0);

        for (number, Element(key, content)) in elements.iter().enumerate() {
            let start = (1 + number) * HEADER_BYTES;
            let offset = (node.len() - start) as u32;
            let key_bytes = key.len() as u32;

            node.put_slice(key);
            let fields = match content {
                ElementContent::Child(page) => {
                    [offset, key_bytes, *page as u32, (page >> 32) as u32]
                }
                ElementContent::Value(value) => {
                    node.put_slice(value);
                    [0, offset, key_bytes, value.len() as u32]
                }
                ElementContent::Bucket(root) => {
                    node.put_u64_le(*root);
                    node.put_u64_le(0);
                    [IS_BUCKET, offset, key_bytes, HEADER_BYTES as u32]
                }
            };

            let mut element = &mut node[start..];
            fields.into_iter().for_each(|field| element.put_u32_le(field));
        }

        node.resize(pages * PAGE_BYTES, 0);
        out.write_all(&node)?;
        Ok(id)
    }
}

fn node_bytes(elements: &[Element]) -> usize {
    HEADER_BYTES + elements.iter().map(Element::bytes).sum::<usize>()
}

fn header(id: u64, kind: u16, count: usize, pages: usize) -> Vec<u8> {
    let mut page = Vec::with_capacity(pages * PAGE_BYTES);
    page.put_u64_le(id);
    page.put_u16_le(kind);
    page.put_u16_le(count as u16);
    page.put_u32_le(pages as u32 - 1);
    page
}

/// The checksum of a meta page: 64-bit FNV-1a.
fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    fn rows(count: u32, key_bytes: usize, value_bytes: usize) -> Vec<(Bytes, Bytes)> {
        let row = |number: u32| {
            let key = [&number.to_be_bytes()[..], &vec![0; key_bytes]].concat();
            (key.into(), vec![number as u8; value_bytes].into())
        };
        (0..count).map(row).collect()
    }

    fn database(rows: &[(Bytes, Bytes)]) -> Vec<u8> {
        let mut file = Vec::new();
        let mut pages = Vec::new();
        let mut writer = BoltWriter::new(Some(&mut pages));
        writer.bucket("b", rows.iter().cloned().map(Ok)).unwrap();
        writer.finish().unwrap().write(&mut file).unwrap();
        [file, pages].concat()
    }

    fn read(file: &[u8]) -> Result<Vec<(Bytes, Bytes)>, BackupError> {
        let mut rows = Vec::new();
        BoltReader::open(Cursor::new(file))?.for_each("b", &mut |key, value| {
            rows.push((key, value));
            Ok(())
        })?;
        Ok(rows)
    }

    #[test]
    fn trees_of_each_size_are_read_back_and_no_branch_has_one_child() {
        check_trees(400_000);
    }

    #[test]
    #[ignore = "larger trees; run by `make test-long`"]
    fn trees_of_each_size_are_read_back_and_no_branch_has_one_child_long() {
        check_trees(usize::MAX);
    }

    fn check_trees(max_bytes: usize) {
        for (key_bytes, value_bytes) in [(0, 0), (900, 10), (5000, 9000)] {
            for count in
                (0..150).filter(|count| *count as usize * (key_bytes + value_bytes) <= max_bytes)
            {
                let rows = rows(count, key_bytes, value_bytes);
                let file = database(&rows);
                assert!(read(&file).unwrap() == rows, "{count} keys of {key_bytes} bytes");
                let mut rest = &file[..];
                while !rest.is_empty() {
                    let mut header = &rest[8..];
                    let kind = header.get_u16_le();
                    let children = header.get_u16_le();
                    assert!(kind != BRANCH || children >= 2, "{count} keys of {key_bytes} bytes");
                    rest = &rest[(1 + header.get_u32_le() as usize) * PAGE_BYTES..];
                }
            }
        }
    }

    #[test]
    fn a_branch_that_is_its_own_child_is_rejected() {
        let mut file = database(&rows(10, 0, 1000));
        let branch = file.chunks(PAGE_BYTES).position(|page| page[8] == BRANCH as u8).unwrap();
        file[branch * PAGE_BYTES + HEADER_BYTES + 8] = branch as u8;
        assert!(read(&file).unwrap_err().to_string().ends_with("is corrupt"));
    }

    #[test]
    fn one_meta_page_is_enough() {
        let rows = rows(3, 0, 1);
        let mut file = database(&rows);
        file[40] ^= 1;
        assert_eq!(read(&file).unwrap(), rows);
        file[PAGE_BYTES + 40] ^= 1;
        assert!(read(&file).is_err());
    }
}
