// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package arch defines the interfaces that every model family implements ([Family], [Params]), and detects a
// checkpoint's architecture from the names and shapes of its tensors.
//
// The family packages below it import it, and so does model/families, which lists them. It must not import a
// family, a file format, protobuf or an engine: the caller passes in names, shapes, dtypes and metadata. All
// functions are pure. Their input comes from untrusted files, so every size is checked before use.
package arch
