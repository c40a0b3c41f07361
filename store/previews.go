// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import distorchv1 "github.com/distorch/distorch/proto/distorch/v1"

// previewRoot is outside root, because every snapshot of the cluster reads all records below that.
const previewRoot = "/distorch-previews/"

// QualityPreviewsKey is the record with the images of one quality report. Its measurement is the JSON
// of quality.Previews. Only coordinators can read and write it.
func QualityPreviewsKey(id string) Key[*distorchv1.QualityReport] {
	return Key[*distorchv1.QualityReport]{name: previewRoot + id, err: validPart(id)}
}
