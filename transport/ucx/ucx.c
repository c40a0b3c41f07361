// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build ucx && linux && cgo

#include "ucx.h"

#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#include "_cgo_export.h"

// UCX logs to standard output, which is reserved for the results of commands. Its errors are also
// returned as statuses. Set UCX_LOG_LEVEL or UCX_LOG_FILE to see the log.
// The function is in every release, and in no header of the API.
extern void ucs_log_push_handler(int (*handler)(void)) __attribute__((weak));

static int silence(void)
{
	return 0; // no other handler is asked
}

static void hush(void)
{
	if (ucs_log_push_handler != NULL && getenv("UCX_LOG_LEVEL") == NULL && getenv("UCX_LOG_FILE") == NULL) {
		ucs_log_push_handler(silence);
	}
}

ucs_status_t fabric_open(fabric *f, const char *transports)
{
	static pthread_once_t hushed = PTHREAD_ONCE_INIT;
	pthread_once(&hushed, hush);
	ucp_config_t *config;
	ucs_status_t status = ucp_config_read(NULL, NULL, &config);
	if (status != UCS_OK) {
		return status;
	}
	if (transports != NULL) {
		status = ucp_config_modify(config, "TLS", transports);
	}
	if (status == UCS_OK) {
		ucp_params_t params = {
			.field_mask = UCP_PARAM_FIELD_FEATURES | UCP_PARAM_FIELD_MT_WORKERS_SHARED,
			.features = UCP_FEATURE_RMA | UCP_FEATURE_WAKEUP,
			.mt_workers_shared = 1,
		};
		status = ucp_init(&params, config, &f->context);
	}
	ucp_config_release(config);
	if (status != UCS_OK) {
		return status;
	}
	ucp_worker_params_t worker = {
		.field_mask = UCP_WORKER_PARAM_FIELD_THREAD_MODE,
		.thread_mode = UCS_THREAD_MODE_MULTI,
	};
	status = ucp_worker_create(f->context, &worker, &f->worker);
	if (status != UCS_OK) {
		ucp_cleanup(f->context);
		return status;
	}
	ucp_worker_attr_t mode = {.field_mask = UCP_WORKER_ATTR_FIELD_THREAD_MODE};
	status = ucp_worker_query(f->worker, &mode);
	if (status == UCS_OK && mode.thread_mode != UCS_THREAD_MODE_MULTI) {
		status = UCS_ERR_UNSUPPORTED;
	}
	if (status == UCS_OK) {
		status = ucp_worker_get_efd(f->worker, &f->events);
	}
	if (status == UCS_OK) {
		status = ucp_worker_get_address(f->worker, &f->address, &f->address_bytes);
	}
	if (status != UCS_OK) {
		fabric_close(f);
	}
	return status;
}

void fabric_close(fabric *f)
{
	if (f->address != NULL) {
		ucp_worker_release_address(f->worker, f->address);
	}
	ucp_worker_destroy(f->worker);
	ucp_cleanup(f->context);
}

ucs_status_t fabric_run(fabric *f)
{
	while (!__atomic_load_n(&f->stopped, __ATOMIC_ACQUIRE)) {
		if (ucp_worker_progress(f->worker) > 0) {
			continue;
		}
		ucs_status_t status = ucp_worker_arm(f->worker);
		if (status == UCS_ERR_BUSY) {
			continue;
		}
		if (status != UCS_OK) {
			return status;
		}
		struct pollfd events = {.fd = f->events, .events = POLLIN};
		if ((poll(&events, 1, -1) < 0 && errno != EINTR) || (events.revents & (POLLERR | POLLNVAL))) {
			return UCS_ERR_IO_ERROR;
		}
	}
	return UCS_OK;
}

void fabric_stop(fabric *f)
{
	__atomic_store_n(&f->stopped, 1, __ATOMIC_RELEASE);
	ucp_worker_signal(f->worker);
}

void fabric_drain(fabric *f, int timeout_ms)
{
	ucp_request_param_t param = {0};
	ucs_status_ptr_t request = ucp_worker_flush_nbx(f->worker, &param);
	if (!UCS_PTR_IS_PTR(request)) {
		return;
	}
	for (int waited_ms = 0; waited_ms < timeout_ms && ucp_request_check_status(request) == UCS_INPROGRESS;) {
		if (ucp_worker_progress(f->worker) == 0) {
			poll(NULL, 0, 1);
			waited_ms++;
		}
	}
	ucp_request_free(request);
}

ucs_status_t fabric_map(fabric *f, size_t bytes, memory *m)
{
	ucp_mem_map_params_t params = {
		.field_mask = UCP_MEM_MAP_PARAM_FIELD_LENGTH | UCP_MEM_MAP_PARAM_FIELD_FLAGS | UCP_MEM_MAP_PARAM_FIELD_PROT,
		.length = bytes,
		.flags = UCP_MEM_MAP_ALLOCATE,
		.prot = UCP_MEM_MAP_PROT_LOCAL_READ | UCP_MEM_MAP_PROT_LOCAL_WRITE | UCP_MEM_MAP_PROT_REMOTE_WRITE,
	};
	ucs_status_t status = ucp_mem_map(f->context, &params, &m->handle);
	if (status != UCS_OK) {
		return status;
	}
	ucp_mem_attr_t where = {.field_mask = UCP_MEM_ATTR_FIELD_ADDRESS};
	status = ucp_mem_query(m->handle, &where);
	if (status == UCS_OK) {
		m->data = where.address;
		m->bytes = bytes;
		status = ucp_rkey_pack(f->context, m->handle, &m->key, &m->key_bytes);
	}
	if (status != UCS_OK) {
		ucp_mem_unmap(f->context, m->handle);
	}
	return status;
}

void fabric_unmap(fabric *f, memory *m)
{
	ucp_rkey_buffer_release(m->key);
	ucp_mem_unmap(f->context, m->handle);
}

// Operations on the endpoint of a failed peer return errors, so the handler has nothing to do.
static void failed(void *arg, ucp_ep_h peer, ucs_status_t status)
{
	(void)arg, (void)peer, (void)status;
}

ucs_status_t fabric_connect(fabric *f, const void *address, endpoint *peer)
{
	ucp_ep_params_t params = {
		.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE | UCP_EP_PARAM_FIELD_ERR_HANDLER,
		.address = address,
		.err_mode = UCP_ERR_HANDLING_MODE_PEER,
		.err_handler = {.cb = failed},
	};
	ucs_status_t status = ucp_ep_create(f->worker, &params, &peer->handle);
	if (status == UCS_ERR_UNREACHABLE) { // UCX's shared memory does not notice that a peer fails
		params.err_mode = UCP_ERR_HANDLING_MODE_NONE;
		status = ucp_ep_create(f->worker, &params, &peer->handle);
	}
	peer->failures = params.err_mode;
	return status;
}

static void done(void *request, ucs_status_t status, void *id)
{
	ucp_request_free(request);
	if (id != NULL) {
		written((uintptr_t)id, status);
	}
}

static ucp_request_param_t then(uintptr_t id)
{
	ucp_request_param_t param = {
		.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA,
		.cb = {.send = done},
		.user_data = (void *)id,
	};
	return param;
}

static ucs_status_t begun(fabric *f, ucs_status_ptr_t request)
{
	if (!UCS_PTR_IS_PTR(request)) {
		return UCS_PTR_STATUS(request);
	}
	ucp_worker_signal(f->worker);
	return UCS_INPROGRESS;
}

ucs_status_t fabric_disconnect(fabric *f, endpoint *peer, uintptr_t id)
{
	ucp_request_param_t param = then(id);
	if (peer->failures == UCP_ERR_HANDLING_MODE_PEER) {
		param.op_attr_mask |= UCP_OP_ATTR_FIELD_FLAGS;
		param.flags = UCP_EP_CLOSE_FLAG_FORCE;
	}
	return begun(f, ucp_ep_close_nbx(peer->handle, &param));
}

ucs_status_t fabric_put(fabric *f, endpoint *peer, ucp_rkey_h key, ucp_mem_h memory, const void *data, size_t bytes, uint64_t to, uintptr_t id)
{
	ucp_request_param_t param = then(0);
	param.op_attr_mask |= UCP_OP_ATTR_FIELD_MEMH;
	param.memh = memory;
	ucs_status_ptr_t request = ucp_put_nbx(peer->handle, data, bytes, to, key, &param);
	if (UCS_PTR_IS_ERR(request)) {
		return UCS_PTR_STATUS(request);
	}
	// A failed put also fails its endpoint, and therefore the flush.
	param = then(id);
	return begun(f, ucp_ep_flush_nbx(peer->handle, &param));
}
