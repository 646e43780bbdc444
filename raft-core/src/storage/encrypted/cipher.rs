//! Derives the key of a file, and implements AES-256-XTS, which encrypts each 512-byte sector
//! independently. The functions here never access a file.
//!
//! HKDF derives the key of a file from the file's salt and the secret that all files share, so
//! equal sectors in two files look different. XTS also mixes in a *tweak*, which is computed from
//! the sector's number in the file, so equal sectors in one file look different too.
//!
//! *Encryption and decryption leave a sector of zeroes unchanged.* A sector that never reached the
//! disk contains zeroes, and the recovery of the log recognizes an interrupted write by these
//! zeroes. A sector with data could encrypt to all zeroes too, but the chance is only 2^-4096.
//!
//! XTS is implemented here because the existing XTS crate encrypts one block at a time. That is ten
//! times slower than letting the processor work on several blocks at once.

use aes::cipher::{Array, BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use aes::{Aes256, Aes256Enc, Block};
use hkdf::Hkdf;
use sha2::Sha256;

use crate::storage::format::{SECTOR, is_zero};

/// Random bytes that make the keys of one file different from those of any other.
pub(super) type Salt = [u8; 32];

const BLOCK_BYTES: usize = 16;
/// How many blocks a sector has.
const BLOCKS_PER_SECTOR: usize = SECTOR / BLOCK_BYTES;
/// How many sectors are encrypted together.
const SECTORS_PER_GROUP: usize = 8;

/// Encrypts and decrypts the contents of one file.
pub(super) struct FileCipher {
    data_cipher: Aes256,
    tweak_cipher: Aes256Enc,
}

/// Derives bytes for one purpose from the secret and a salt.
pub(super) fn derive_bytes<const N: usize>(secret: &[u8], salt: &Salt, purpose: &str) -> [u8; N] {
    let mut derived = [0; N];
    let hkdf = Hkdf::<Sha256>::new(Some(salt), secret);
    hkdf.expand(purpose.as_bytes(), &mut derived).expect("HKDF returns up to 8160 bytes");
    derived
}

impl FileCipher {
    pub(super) fn new(secret: &[u8], salt: &Salt) -> FileCipher {
        FileCipher::with_key(&derive_bytes(secret, salt, "raft-core file AES-256-XTS"))
    }

    fn with_key(key: &[u8; 64]) -> FileCipher {
        let reason = "each half of the key has 32 bytes";
        FileCipher {
            data_cipher: Aes256::new_from_slice(&key[..32]).expect(reason),
            tweak_cipher: Aes256Enc::new_from_slice(&key[32..]).expect(reason),
        }
    }

    /// Encrypts whole sectors in place. `first_sector` is the number of the first sector.
    pub(super) fn encrypt(&self, first_sector: u64, bytes: &mut [u8]) {
        self.apply_xts(first_sector, bytes, |blocks| self.data_cipher.encrypt_blocks(blocks));
    }

    /// Decrypts whole sectors in place. `first_sector` is the number of the first sector.
    pub(super) fn decrypt(&self, first_sector: u64, bytes: &mut [u8]) {
        self.apply_xts(first_sector, bytes, |blocks| self.data_cipher.decrypt_blocks(blocks));
    }

    /// XORs the blocks with their tweaks, calls `cipher_blocks` to encrypt or decrypt the blocks,
    /// and XORs the result with the same tweaks. Sectors of zeroes are skipped. Each call of
    /// `cipher_blocks` gets up to `SECTORS_PER_GROUP` consecutive sectors.
    fn apply_xts(
        &self,
        mut sector_number: u64,
        bytes: &mut [u8],
        cipher_blocks: impl Fn(&mut [Block]),
    ) {
        let (mut sectors, rest) = bytes.as_chunks_mut::<SECTOR>();
        assert!(rest.is_empty(), "only whole sectors can be encrypted");
        let mut tweaks = [[0; BLOCKS_PER_SECTOR]; SECTORS_PER_GROUP];
        while !sectors.is_empty() {
            let nonzero_sectors =
                sectors.iter().take(SECTORS_PER_GROUP).take_while(|it| !is_zero(&it[..])).count();
            if 0 < nonzero_sectors {
                self.fill_tweaks(sector_number, &mut tweaks[..nonzero_sectors]);
                let blocks =
                    sectors[..nonzero_sectors].as_flattened_mut().as_chunks_mut::<BLOCK_BYTES>().0;
                xor_tweaks(blocks, tweaks.as_flattened());
                cipher_blocks(Array::cast_slice_from_core_mut(blocks));
                xor_tweaks(blocks, tweaks.as_flattened());
            }
            let sectors_done = nonzero_sectors.max(1);
            (sectors, sector_number) =
                (&mut sectors[sectors_done..], sector_number + sectors_done as u64);
        }
    }

    /// Computes a tweak for each block of some sectors. The tweak of a sector's first block is the
    /// encrypted sector number. Each further tweak is the previous tweak, doubled in the field
    /// GF(2^128) of IEEE 1619.
    fn fill_tweaks(&self, first_sector: u64, tweaks: &mut [[u128; BLOCKS_PER_SECTOR]]) {
        let mut first_tweaks = [Block::default(); SECTORS_PER_GROUP];
        for (block, number) in first_tweaks.iter_mut().zip(first_sector..) {
            *block = u128::from(number).to_le_bytes().into();
        }
        self.tweak_cipher.encrypt_blocks(&mut first_tweaks[..tweaks.len()]);
        for (sector_tweaks, first_tweak) in tweaks.iter_mut().zip(&first_tweaks) {
            let mut next_tweak = u128::from_le_bytes((*first_tweak).into());
            for tweak in sector_tweaks {
                *tweak = next_tweak;
                // 0x87 stands for the field's polynomial x^128 + x^7 + x^2 + x + 1.
                next_tweak = (next_tweak << 1) ^ ((next_tweak >> 127) * 0x87);
            }
        }
    }
}

fn xor_tweaks(blocks: &mut [[u8; BLOCK_BYTES]], tweaks: &[u128]) {
    for (block, tweak) in blocks.iter_mut().zip(tweaks) {
        *block = (u128::from_le_bytes(*block) ^ tweak).to_le_bytes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_hex(text: &str) -> Vec<u8> {
        let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
        (0..text.len()).step_by(2).map(byte).collect()
    }

    /// Vector 10 of IEEE 1619-2007, the first one for AES-256.
    #[test]
    fn a_sector_is_encrypted_as_the_standard_says() {
        let key = from_hex(
            "2718281828459045235360287471352662497757247093699959574966967627\
             3141592653589793238462643383279502884197169399375105820974944592",
        );
        let cipher = FileCipher::with_key(key.as_slice().try_into().unwrap());
        let plaintext: Vec<u8> = (0..SECTOR).map(|at| at as u8).collect();
        let mut sector = plaintext.clone();
        cipher.encrypt(0xff, &mut sector);
        assert_eq!(sector[..16], from_hex("1c3b3a102f770386e4836c99e370cf9b"));
        assert_eq!(sector[SECTOR - 16..], from_hex("c4f36ffda9fcea70b9c6e693e148c151"));
        assert_eq!(crc32fast::hash(&sector), 0xff9e_4679);
        cipher.decrypt(0xff, &mut sector);
        assert_eq!(sector, plaintext);
    }

    #[test]
    fn equal_sectors_look_different_unless_they_are_zero() {
        let (one, other) =
            (FileCipher::new(&[1; 32], &[1; 32]), FileCipher::new(&[1; 32], &[2; 32]));
        let mut sectors = [[5; 2 * SECTOR]; 2];
        one.encrypt(0, &mut sectors[0]);
        other.encrypt(0, &mut sectors[1]);
        let mut unique: Vec<&[u8]> = sectors.iter().flat_map(|it| it.chunks(SECTOR)).collect();
        unique.sort();
        unique.dedup();
        assert_eq!(unique.len(), 4);

        let mut zeroes = [0; SECTOR];
        one.encrypt(3, &mut zeroes);
        assert!(is_zero(&zeroes));
    }
}
