//! Tests of pushes and copies that leave layers out, on the stores of one or two nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use tempfile::TempDir;

use super::archive::{self, Loading, tests::pack};
use super::commit::Terms;
use super::layers::{Joined, LAYER_PREFIX};
use super::store::Store;
use crate::model::shared_images::{CONFIG_ENTRY, ImageId, layer_entry};

const FIRST: Image = Image(&["base", "one"]);
const SECOND: Image = Image(&["base", "two"]);

/// The contents of an image's layers.
struct Image(&'static [&'static str]);

fn digest(text: &str) -> ImageId {
    ImageId::of_config(text.as_bytes())
}

impl Image {
    fn config(&self) -> String {
        let layers: Vec<_> = self.0.iter().map(|layer| digest(layer)).collect();
        json!({"rootfs": {"diff_ids": layers}}).to_string()
    }

    fn id(&self) -> ImageId {
        digest(&self.config())
    }

    /// Returns what a client sends if the cluster has the lowest `omitted` layers.
    fn upload(&self, omitted: usize) -> Vec<u8> {
        let config = self.config();
        let names: Vec<String> = (0..self.0.len()).map(layer_entry).collect();
        let layers = names.iter().map(String::as_str).zip(self.0.iter().copied()).skip(omitted);
        pack(&std::iter::once((CONFIG_ENTRY, config.as_str())).chain(layers).collect::<Vec<_>>())
    }
}

struct Node {
    store: Store,
    _dir: TempDir,
}

impl Node {
    fn empty() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { store: Store::new(dir.path()), _dir: dir }
    }

    /// Returns a node that has the image [`FIRST`].
    fn with_first() -> Self {
        let node = Self::empty();
        node.push(&FIRST, 0, &[]).unwrap();
        node
    }

    /// Returns a node that has [`FIRST`] as one archive, as earlier releases stored it.
    fn with_whole_first() -> Self {
        let node = Self::empty();
        node.store.create_directory().unwrap();
        fs::write(node.store.path(&FIRST.id()), FIRST.upload(0)).unwrap();
        node
    }

    fn commit(&self, id: &ImageId, upload: &[u8], bases: &[ImageId]) -> Result<u64> {
        self.store.write_part("key", 0, upload)?;
        self.store.commit("key", id, &Terms::new(bases.to_vec()))
    }

    fn push(&self, image: &Image, omitted: usize, bases: &[ImageId]) -> Result<u64> {
        self.commit(&image.id(), &image.upload(omitted), bases)
    }

    fn copy_from(&self, holder: &Self, image: &Image, layers: &[usize]) -> Vec<usize> {
        let config = holder.store.complete_config(&image.id()).unwrap().unwrap();
        let files = holder.store.files(&config, |index| layers.contains(&index));
        let mut bytes = Vec::new();
        Joined::new(files).read_to_end(&mut bytes).unwrap();

        self.store.write_part("key", 0, &bytes).unwrap();
        self.store.commit_copy("key", &image.id()).unwrap()
    }

    fn is_intact(&self, image: &Image) -> bool {
        archive::verify(self.store.open(&image.id(), 0).unwrap(), &image.id()).is_ok()
    }

    fn layers(&self) -> BTreeSet<ImageId> {
        self.store.named(LAYER_PREFIX).unwrap().into_iter().collect()
    }

    fn file_count(&self) -> usize {
        fs::read_dir(&self.store.dir).unwrap().count()
    }
}

#[test]
fn a_shared_layer_is_stored_once_and_goes_with_its_last_image() {
    let node = Node::with_first();
    node.push(&SECOND, 1, &[FIRST.id()]).unwrap();
    assert_eq!(node.layers(), ["base", "one", "two"].map(digest).into());
    assert_eq!(node.file_count(), 5);

    // An image that the catalog does not name yet keeps its layers.
    assert!(node.store.sweep(Some(&BTreeSet::new()), Duration::MAX).unwrap());
    assert!(node.is_intact(&FIRST));

    node.store.sweep(Some(&[SECOND.id()].into()), Duration::ZERO).unwrap();
    assert_eq!(node.layers(), ["base", "two"].map(digest).into());
    assert!(node.is_intact(&SECOND) && !node.store.has(&FIRST.id()).unwrap());

    node.store.sweep(Some(&BTreeSet::new()), Duration::ZERO).unwrap();
    assert_eq!(node.file_count(), 0);
}

#[test]
fn nothing_is_swept_during_a_commit() {
    let node = Node::with_first();
    let _commit = node.store.commits.read();
    assert!(node.store.sweep(Some(&BTreeSet::new()), Duration::ZERO).unwrap());
    assert!(node.is_intact(&FIRST));
}

#[test]
fn whole_archives_stay_and_give_their_layers() {
    let node = Node::with_whole_first();
    node.push(&SECOND, 1, &[FIRST.id()]).unwrap();

    assert_eq!(node.layers(), ["base", "two"].map(digest).into());
    assert!(node.is_intact(&FIRST) && node.is_intact(&SECOND));
}

#[test]
fn a_digest_gives_nothing_of_an_image_that_is_not_a_base() {
    let unknown = Image(&["unknown", "two"]);
    for node in [Node::with_whole_first(), Node::with_first()] {
        let files_before = node.file_count();
        let refusal = |image, omitted| node.push(image, omitted, &[]).unwrap_err().to_string();

        assert!(node.store.sources(&[SECOND.id()]).unwrap().is_empty());
        assert_eq!(refusal(&SECOND, 1), refusal(&unknown, 1));
        assert_eq!(refusal(&FIRST, 2), refusal(&unknown, 2));
        assert_eq!(node.file_count(), files_before);
    }
}

#[test]
fn a_wrong_layer_neither_passes_for_a_stored_one_nor_replaces_it() {
    let config = SECOND.config();
    let wrong = pack(&[(CONFIG_ENTRY, &config), ("layer-0.tar", "wrong"), ("layer-1.tar", "two")]);

    for node in [Node::with_whole_first(), Node::with_first()] {
        let error = node.commit(&SECOND.id(), &wrong, &[]).unwrap_err();
        assert!(error.to_string().contains("does not match"), "{error}");
        assert!(node.is_intact(&FIRST) && !node.store.has(&SECOND.id()).unwrap());
    }
}

#[test]
fn a_damaged_layer_is_not_reused_and_the_next_push_repairs_it() {
    let node = Node::with_first();
    fs::write(node.store.layer_path(&digest("base")), "damaged").unwrap();

    assert!(node.push(&SECOND, 1, &[FIRST.id()]).is_err());
    assert!(!node.store.sources(&[FIRST.id()]).unwrap().contains_key(&digest("base")));

    node.push(&SECOND, 0, &[FIRST.id()]).unwrap();
    assert!(node.is_intact(&FIRST) && node.is_intact(&SECOND));
}

#[test]
fn a_node_fetches_only_the_layers_that_it_lacks_or_that_are_damaged() {
    let holder = Node::with_first();
    holder.push(&SECOND, 1, &[FIRST.id()]).unwrap();

    let node = Node::with_first();
    assert_eq!(node.copy_from(&holder, &SECOND, &[]), [1]);
    assert!(node.copy_from(&holder, &SECOND, &[1]).is_empty());
    assert!(node.is_intact(&SECOND) && !node.store.remove_if_damaged(&SECOND.id()).unwrap());

    fs::write(node.store.layer_path(&digest("base")), "damaged").unwrap();
    assert!(node.store.remove_if_damaged(&SECOND.id()).unwrap());
    assert_eq!(node.copy_from(&holder, &SECOND, &[]), [0]);
}

#[test]
fn docker_is_spared_the_layers_of_a_relative() {
    let node = Node::with_first();
    let repeating = Image(&["base", "two", "two"]);
    node.push(&repeating, 1, &[FIRST.id()]).unwrap();

    let id = repeating.id();
    let relatives = node.store.relatives(&id).unwrap();
    assert_eq!((&relatives[0].id, relatives[0].common_layers), (&FIRST.id(), 1));

    let mut output = Vec::new();
    let oci_manifest = node.store.oci_manifest(&id).unwrap();
    let loading = Loading { name: "a".to_owned(), present_layers: 1, oci_manifest };
    archive::write_for_docker(node.store.open(&id, 1).unwrap(), &id, loading, &mut output).unwrap();
    let mut loaded = tar::Archive::new(output.as_slice());
    let mut files = BTreeMap::new();
    for entry in loaded.entries().unwrap() {
        let entry = entry.unwrap();
        let name = entry.path().unwrap().display().to_string();
        files.insert(name, std::io::read_to_string(entry).unwrap());
    }
    let layers = Vec::from_iter(files.keys().filter(|name| name.starts_with("layer-")));
    assert_eq!(layers, ["layer-1.tar", "layer-2.tar"]);

    // The containerd store finds the omitted layer by its digest and size.
    let manifest = &files["oci-manifest.json"];
    assert!(files["index.json"].contains(digest(manifest).as_str()));
    let base = &serde_json::from_str::<serde_json::Value>(manifest).unwrap()["layers"][0];
    assert_eq!((&base["digest"], &base["size"]), (&json!(digest("base")), &json!(4)));
}
