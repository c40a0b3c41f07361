// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

/** ToWorker gives a worker the compiled module, and afterwards one question at a time as JSON. */
export type ToWorker = { module: WebAssembly.Module } | { question: string };

/** FromWorker is the module's JSON, or the reason why the module stopped. */
export type FromWorker = { answer: string } | { crash: string };
