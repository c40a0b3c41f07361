// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"errors"
	"regexp"
	"time"

	"github.com/distorch/distorch/internal/blobstore"
)

// S3 configures a shared blob store for the prompts and files of the ComfyUI API.
type S3 struct {
	// Existing bucket for prompts, history, uploads and results, so that any coordinator can
	// serve the API. If empty, they are stored in the data directory.
	Bucket string `mapstructure:"bucket"`
	// URL of the S3-compatible service, such as `https://s3.eu-west-1.amazonaws.com`.
	Endpoint string `mapstructure:"endpoint"`
	// Folder in the bucket. Each cluster uses a subfolder of its own.
	Prefix string `mapstructure:"prefix"`
	// Region of the bucket. If empty, `AWS_REGION` is used, or the service is asked.
	Region string `mapstructure:"region"`
	// File with the access key ID. If empty, `AWS_ACCESS_KEY_ID` is used.
	AccessKeyFile string `mapstructure:"access_key_file"`
	// File with the secret key. If empty, `AWS_SECRET_ACCESS_KEY` is used.
	SecretKeyFile string `mapstructure:"secret_key_file"`
	// File with the service's certificate authority. If empty, the system's are trusted.
	CAFile string `mapstructure:"ca_file"`
	// How long a request may make no progress.
	Timeout time.Duration `mapstructure:"timeout"`
}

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
