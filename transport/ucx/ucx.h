// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

#ifndef DISTORCH_UCX_H
#define DISTORCH_UCX_H

#include <stdint.h>
#include <ucp/api/ucp.h>

typedef struct {
	ucp_context_h context;
	ucp_worker_h worker;
	ucp_address_t *address; // by which peers find the worker
	size_t address_bytes;
	int events; // readable when the worker has events
	int stopped;
} fabric;

typedef struct {
	ucp_mem_h handle;
	void *data;
	size_t bytes;
	void *key;
	size_t key_bytes;
} memory;

typedef struct {
	ucp_ep_h handle;
	ucp_err_handling_mode_t failures;
} endpoint;

// The functions return UCS_OK or an error status.

ucs_status_t fabric_open(fabric *f, const char *transports);
void fabric_close(fabric *f);
// fabric_run runs the progress loop until fabric_stop.
ucs_status_t fabric_run(fabric *f);
void fabric_stop(fabric *f);

// fabric_drain sends the pending messages of a stopped fabric. It gives up after timeout_ms without progress.
void fabric_drain(fabric *f, int timeout_ms);

ucs_status_t fabric_map(fabric *f, size_t bytes, memory *m);
void fabric_unmap(fabric *f, memory *m);

ucs_status_t fabric_connect(fabric *f, const void *address, endpoint *peer);
// fabric_disconnect ends the writes in progress. It calls written with id, unless it
// returns a status other than UCS_INPROGRESS.
ucs_status_t fabric_disconnect(fabric *f, endpoint *peer, uintptr_t id);
// fabric_put writes into a peer's memory, and calls written with id when the write is complete,
// unless it returns a status other than UCS_INPROGRESS.
ucs_status_t fabric_put(fabric *f, endpoint *peer, ucp_rkey_h key, ucp_mem_h memory, const void *data, size_t bytes, uint64_t to, uintptr_t id);

#endif
