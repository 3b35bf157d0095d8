//! Lists objects page by page, with retries. An interrupted listing resumes after its last key, but
//! only if it was sorted so far, because not every server sorts.

use std::{
    future::ready,
    sync::{Arc, Mutex},
};

use bbb_sync::lock;
use futures::{
    Stream, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use object_store::{ObjectMeta, path::Path};

use crate::{
    retry::Failure,
    stats::Request,
    store::{Backend, BucketClient, LIST_PAGE},
};

type ObjectStream = BoxStream<'static, object_store::Result<ObjectMeta>>;

/// A listing in progress.
struct Cursor {
    store: Arc<BucketClient>,
    prefix: Path,
    /// The last key. A listing that breaks begins again after it, if it was sorted so far.
    after: Option<Path>,
    is_sorted: bool,
    /// The open listing. `None` before the first page and after a failure.
    rest: Mutex<Option<ObjectStream>>,
}

impl BucketClient {
    /// Lists the objects under a prefix.
    pub fn list(
        self: &Arc<Self>,
        prefix: Path,
    ) -> impl Stream<Item = Result<ObjectMeta, Failure>> + Send + use<> {
        self.list_after(prefix, None)
    }

    /// Lists the objects under a prefix whose keys sort after `after`.
    pub fn list_after(
        self: &Arc<Self>,
        prefix: Path,
        after: Option<Path>,
    ) -> impl Stream<Item = Result<ObjectMeta, Failure>> + Send + use<> {
        let page_len = match self.objects.backend {
            Backend::Files => usize::MAX,
            Backend::Server => LIST_PAGE,
        };
        let cursor = Cursor {
            store: Arc::clone(self),
            prefix,
            after,
            is_sorted: true,
            rest: Mutex::default(),
        };
        let pages = stream::try_unfold(Some(cursor), move |cursor| async move {
            let Some(mut cursor) = cursor else { return Ok::<_, Failure>(None) };
            let page = cursor
                .store
                .run(Request::List, /* body_bytes */ 0, || cursor.read_page(page_len))
                .await?;
            let page =
                page.ok_or_else(|| Failure::unknown("an unsorted listing was interrupted"))?;
            cursor.is_sorted &=
                cursor.after.iter().chain(page.iter().map(|it| &it.location)).is_sorted();
            cursor.after = page.last().map(|meta| meta.location.clone());
            let next = (page.len() == page_len).then_some(cursor);
            Ok(Some((stream::iter(page).map(Ok), next)))
        });
        pages.try_flatten()
    }
}

impl Cursor {
    /// Reads up to `len` objects. Returns `None` if an unsorted listing was interrupted, so that it
    /// cannot resume.
    async fn read_page(&self, len: usize) -> object_store::Result<Option<Vec<ObjectMeta>>> {
        let rest = lock(&self.rest).take();
        let Some(mut rest) = rest.or_else(|| self.is_sorted.then(|| self.open())) else {
            return Ok(None);
        };
        let mut page = Vec::new();
        while page.len() < len
            && let Some(meta) = rest.try_next().await?
        {
            page.push(meta);
        }
        *lock(&self.rest) = Some(rest);
        Ok(Some(page))
    }

    fn open(&self) -> ObjectStream {
        let objects = &self.store.objects.store;
        let Some(after) = self.after.clone() else { return objects.list(Some(&self.prefix)) };
        let listed = objects.list_with_offset(Some(&self.prefix), &after);
        // Some servers ignore `start-after`.
        listed.try_filter(move |meta| ready(meta.location > after)).boxed()
    }
}
