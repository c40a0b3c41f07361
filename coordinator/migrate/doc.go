// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package migrate converts the data of earlier releases to the current storage version. The commands and the
// coordinator import it.
//
// Version 2 has two steps. [State] adds the graph's digest to the plans of 0.1.0 in etcd. [Directory] adds the
// failed node and device to the events of 0.2.0-beta.2 in the data directory. Both only add fields, so every
// earlier release can still read the result.
//
// Two old forms cannot be converted at the start, so the running coordinator calls their readers:
// [ModelRecords] and [ConnectionLine].
//
// No step changes the farm's blobs or queue. A bucket may be unreachable at the start, and a digest that is
// computed now would certify a blob that is already damaged. Their old records only lack optional fields.
package migrate
