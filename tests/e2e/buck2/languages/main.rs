fn main() {
    println!("{}", double::double(21));
}
