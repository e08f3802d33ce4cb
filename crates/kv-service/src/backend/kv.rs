//! Puts, deletes and transactions. `writes.rs` has the path that they share.

use std::sync::Arc;

use balsa_kv_statemachine::auth::needs_of_txn;
use balsa_kv_statemachine::{
    DeleteRangeRequest, DeleteRangeResponse, KvView, Operation, PutRequest, PutResponse, Response,
    TxnRequest, TxnResponse, check_delete_range, check_put, check_txn, codec,
};
use balsa_memory_budget::Meter;

use super::reads::{QUICK_READ_BYTES, is_point_read};
use crate::error::Error;

use super::{Backend, Consistency, MeteredResponse};

impl Backend {
    /// Like [`balsa_client::Client::put_with`], but also returns the memory permit for the response.
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::Client::put_with`].
    pub async fn serve_put(
        &self,
        request: PutRequest,
    ) -> Result<MeteredResponse<PutResponse>, Error> {
        check_put(&request)?;
        Ok(self.serve_write(Operation::Put(request)).await?.map(|response| match response {
            Response::Put(response) => response,
            _ => unreachable!("the response to a put is a put response"),
        }))
    }

    /// Like [`balsa_client::Client::delete_range`], but also returns the memory permit for the
    /// response.
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::Client::delete_range`].
    pub async fn serve_delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<MeteredResponse<DeleteRangeResponse>, Error> {
        check_delete_range(&request)?;
        Ok(self.serve_write(Operation::DeleteRange(request)).await?.map(
            |response| match response {
                Response::DeleteRange(response) => response,
                _ => unreachable!("the response to a deletion is a delete range response"),
            },
        ))
    }

    /// Like [`balsa_client::Client::txn`], but also returns the memory permit for the response.
    ///
    /// # Errors
    ///
    /// Those of [`balsa_client::Client::txn`].
    pub async fn serve_txn(
        &self,
        request: TxnRequest,
        consistency: Consistency,
    ) -> Result<MeteredResponse<TxnResponse>, Error> {
        check_txn(&request, self.inner.limits.txn_ops)?;
        if request.is_read_only() {
            return Box::pin(self.serve_read_only_txn(request, consistency)).await;
        }
        Ok(self.serve_write(Operation::Txn(request)).await?.map(|response| match response {
            Response::Txn(response) => response,
            _ => unreachable!("the response to a transaction is a txn response"),
        }))
    }

    async fn serve_read_only_txn(
        &self,
        request: TxnRequest,
        consistency: Consistency,
    ) -> Result<MeteredResponse<TxnResponse>, Error> {
        let view = self.view(consistency).await?;
        let needs = needs_of_txn(&request);

        if is_point_read(&request) {
            self.authorize_on(&view, &needs)?;
            let read = |meter: &mut Meter| {
                view.if_small(QUICK_READ_BYTES, |view| view.txn_within(&request, meter))
            };
            if let Some(result) = self.read_inline(read) {
                return result;
            }
        }
        drop(view);

        let request_bytes = self.inner.limits.request_bytes;
        let identity = Arc::clone(&self.identity);
        let read = move |view: &KvView, meter: &mut Meter| {
            // etcd treats any transaction that contains a nested transaction as a write. To return
            // the same errors, apply the size limit and the alarms of writes.
            if request.has_nested_txn() {
                let operation = Operation::Txn(request.clone());
                if codec::encode_as(&identity.caller, &operation).len() > request_bytes {
                    return Err(Error::TooLarge);
                }
                view.alarms().permit(&operation)?;
            }
            Ok(view.txn_within(&request, meter)?)
        };

        self.read_authorized(needs, read).await
    }
}
