// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

const (
	uvVersion = "0.14.0"
	// pythonVersion has wheels of every supported PyTorch, so that another PC's version can be matched.
	pythonVersion = "3.12"
)

// uvWheels are uv's own wheels on PyPI, for the platforms that PyTorch supports. This command lists them:
//
//	echo uv==VERSION | uv pip compile - --universal --format pylock.toml
var uvWheels = map[string]wheel{
	"darwin/arm64": {
		url:    "https://files.pythonhosted.org/packages/4f/b6/53273f03693939d28b735d44d37dadd578187efefab8f91e1b3fdfb5dbfe/uv-0.14.0-py3-none-macosx_11_0_arm64.whl",
		sha256: "facb765f1064d5831935155ff350e181a691aeb57671edac3df03e4fc19c43ee",
		size:   14868923,
	},
	"linux/amd64": {
		url:    "https://files.pythonhosted.org/packages/82/2e/71128f4d8235d7d82560f0c9ab305f26880a2122e4402f464dff7aae14f1/uv-0.14.0-py3-none-manylinux2014_x86_64.manylinux_2_17_x86_64.whl",
		sha256: "db600d1278ae358b79cad74f956e1e147a9d234303dbf67c2749bb9f0446bb66",
		size:   17846710,
	},
	"linux/arm64": {
		url:    "https://files.pythonhosted.org/packages/c0/6d/7b67b9def9b7f3fa40141c2fba461f33e88d3c55f0be90e55c77386b201d/uv-0.14.0-py3-none-manylinux_2_28_aarch64.whl",
		sha256: "48006965143d897c13ea391911db5611305bddbfb87cd3703ee5ffe72515a471",
		size:   17124948,
	},
	"windows/amd64": {
		url:    "https://files.pythonhosted.org/packages/bf/58/06a44d31faa6c149eb8ff52b5f8788a1a7ab49a99600d648c49c96d0f53d/uv-0.14.0-py3-none-win_amd64.whl",
		sha256: "bf2aa77b0798ddc74520593c4a89f37deca603761eec08a792587a934f42ecb3",
		size:   15904029,
	},
}
