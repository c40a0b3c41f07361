// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"errors"
	"regexp"
	"time"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

var bucketName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{1,61}[A-Za-z0-9]$`)

func (s *S3) check(check func(key string, err error)) {
	check("comfy.s3.timeout", between(s.Timeout, time.Second, time.Hour))
	if s.Bucket == "" && s.Endpoint == "" {
		return
	}
	_, err := blobstore.ParseEndpoint(s.Endpoint)
	check("comfy.s3.endpoint", err)
	if !bucketName.MatchString(s.Bucket) {
		check("comfy.s3.bucket", errors.New("want the bucket's name alone, such as distorch; a folder in it goes into comfy.s3.prefix"))
	}
	if (s.AccessKeyFile == "") != (s.SecretKeyFile == "") {
		check("comfy.s3.secret_key_file", errors.New("set both this key and comfy.s3.access_key_file, or neither"))
	}
}
